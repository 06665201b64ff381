"""Prints the keys of functions that use frameworks, after using them if asked to."""

import enum
import os
import sys

import django
import flask
import pydantic
import sqlalchemy
from django.conf import settings
from django.db import models
from sqlalchemy import orm

import meshcache

settings.configure(RATE=os.environ["SHOP_RATE"])
django.setup()
app = flask.Flask(__name__)
app.config.from_prefixed_env("SHOP")
engine = sqlalchemy.create_engine("sqlite://", logging_name=os.environ["SHOP_DB"])
Session = orm.sessionmaker(engine)


class Size(enum.Enum):
    SMALL, LARGE = 1, 2


SIZES = {*Size, "small", "large"}


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Product(models.Model):  # noqa: DJ008
    price = models.IntegerField(default=1)

    class Meta:
        app_label = "shop"


class Price(pydantic.BaseModel):
    rate: str = os.environ["SHOP_RATE"]
    size: Size = Size.SMALL


@meshcache.memoize
def with_django():
    return Product().price, Product.objects.none(), settings.RATE


@meshcache.memoize
def with_import():
    from django.conf import settings

    return settings.RATE


@meshcache.memoize
def with_sqlalchemy():
    with Session() as session:
        return session.get(Row, 1)


@meshcache.memoize
def with_flask():
    app.logger.debug("loading")
    return app.config["RATE"], bool(flask.request), SIZES


@meshcache.memoize
def with_pydantic() -> Price:
    return Price()


if __name__ == "__main__":
    Base.metadata.create_all(engine)
    for function in (
        with_django,
        with_import,
        with_sqlalchemy,
        with_flask,
        with_pydantic,
    ):
        if sys.argv[1:]:
            function.uncached()
        with meshcache.bypass():
            print(function.key_for().hex())
