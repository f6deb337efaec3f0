"""The settings for Django's own tests, with the node as the cache."""

from __future__ import annotations

import recording

CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://{recording.HOST}:{recording.PORT}",
    }
}
DATABASES = {name: {"ENGINE": "django.db.backends.sqlite3"} for name in ("default", "other")}
SECRET_KEY = "only for tests"
USE_TZ = False
TEST_RUNNER = "django_runner.Runner"
