"""A Django site with sessions and a cache, which tests/cluster/api/test_django_site.py serves.

The test copies this file next to a `settings.py` from the manual, so it imports nothing from tests.
As a program, it serves the site with threads on the port in its argument.
"""

import sys
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server

import settings as manual
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    **{name: value for name, value in vars(manual).items() if name.isupper()},
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    SECRET_KEY="only for tests",
    DEBUG_PROPAGATE_EXCEPTIONS=True,
)


def login(request, user):
    request.session.cycle_key()
    request.session.update({"user": user, "visits": 0})
    cache.add("visits", 0, timeout=None)
    return HttpResponse()


def visit(request):
    if "user" not in request.session:
        return HttpResponse(status=401)
    request.session["visits"] += 1
    cache.incr("visits")
    return HttpResponse(f"{request.session['user']} {request.session['visits']}")


async def whoami(request):
    return HttpResponse(await request.session.aget("user", "nobody"))


urlpatterns = [
    path("login/<user>", login),
    path("visit", visit),
    path("whoami", whoami),
    path("total", lambda _: HttpResponse(cache.get("visits"))),
    path("clear", lambda _: HttpResponse(cache.clear())),
]
application = get_wsgi_application()


class Server(ThreadingMixIn, WSGIServer):
    request_queue_size = 64


if __name__ == "__main__":
    make_server("127.0.0.1", int(sys.argv[1]), application, Server).serve_forever()
else:
    cache.get("visits")  # With --preload, the workers then inherit a connected client.
