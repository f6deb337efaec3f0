"""A model with validators and factories, which the latest release's client can import too."""

from datetime import datetime
from typing import Annotated

from pydantic import AfterValidator, BaseModel, Field, HttpUrl

from kvclient import Index


class Post(BaseModel):
    author: Annotated[str, AfterValidator(str.lower)]
    site: HttpUrl | None = None
    tags: list[str] = Field(default_factory=lambda: ["all"])
    at: datetime = Field(default_factory=datetime.now)


INDEXES = {name: Index(name, order="at") for name in ("author", "site", "tags")}
