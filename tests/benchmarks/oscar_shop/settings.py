"""`SHOP_FOLDER` has the database. `SHOP_REDIS` is the port of the peers' server."""

import os

import oscar
from oscar.defaults import *  # noqa: F403

SHOP_CACHE = os.environ["SHOP_CACHE"]
SHOP_FOLDER = os.environ["SHOP_FOLDER"]
REDIS = f"redis://127.0.0.1:{os.environ.get('SHOP_REDIS')}"

SECRET_KEY = "a benchmark has no secrets"
ALLOWED_HOSTS = ["testserver"]
SITE_ID = 1
ROOT_URLCONF = "oscar_shop.urls"
STATIC_URL, MEDIA_URL, MEDIA_ROOT = "/static/", "/media/", f"{SHOP_FOLDER}/media"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{SHOP_FOLDER}/shop.db",
        "ATOMIC_REQUESTS": True,
        "OPTIONS": {"init_command": "PRAGMA synchronous=OFF"},
    }
}
# Oscar keeps the URLs of renamed categories there, so their expiry would change pages.
LOCAL = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "TIMEOUT": None}
CACHES = {"default": LOCAL}
INSTALLED_APPS = [*oscar.INSTALLED_APPS, "sorl.thumbnail", "oscar_shop"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.locale.LocaleMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "oscar.apps.basket.middleware.BasketMiddleware",
]
HAYSTACK_CONNECTIONS = {
    "default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}
}
HAYSTACK_SIGNAL_PROCESSOR = "haystack.signals.BaseSignalProcessor"
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
OSCAR_ALLOW_ANON_CHECKOUT = True

_DETAIL = """{% extends "oscar/catalogue/detail.html" %}{% load product_tags %}
{% block content %}{% product_details product %}{% endblock %}"""


def _define_engine(name, templates):
    loaders = [
        ("django.template.loaders.locmem.Loader", templates),
        "django.template.loaders.app_directories.Loader",
    ]
    return {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "NAME": name,
        "OPTIONS": {
            "loaders": [("django.template.loaders.cached.Loader", loaders)],
            "libraries": dict.fromkeys(
                ["product_tags", "category_tags"], "oscar_shop.fragments"
            ),
            "context_processors": [
                "django.contrib.auth.context_processors.auth",
                "django.template.context_processors.request",
                "django.contrib.messages.context_processors.messages",
                "oscar.apps.search.context_processors.search_form",
                "oscar.apps.checkout.context_processors.checkout",
                "oscar.core.context_processors.metadata",
            ],
        },
    }


TEMPLATES = [
    _define_engine("pages", {"oscar/catalogue/detail-for-class-book.html": _DETAIL}),
    _define_engine(
        "content", {"oscar/layout.html": "{% block content %}{% endblock %}"}
    ),
]

if SHOP_CACHE != "none":
    INSTALLED_APPS += ["meshcache" if SHOP_CACHE == "rows" else SHOP_CACHE]
if SHOP_CACHE == "cachalot":
    CACHALOT_CACHE = "redis"
    CACHES["redis"] = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": REDIS}
if SHOP_CACHE == "cacheops":
    CACHEOPS_REDIS = REDIS
    CACHEOPS = {
        f"{app}.*": {"timeout": 3600} for app in ("catalogue", "partner", "reviews")
    }
