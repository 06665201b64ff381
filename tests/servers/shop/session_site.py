"""A Django site that counts each user's visits in a cache session."""

import ctypes
import os

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

REDIS = os.environ.get("REDIS")

settings.configure(
    SECRET_KEY="test",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    INSTALLED_APPS=[] if REDIS else ["meshcache"],
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache"
            if REDIS
            else "meshcache.integrations.django.MeshCache",
            "LOCATION": REDIS or "sessions",
        }
    },
)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return look(request)


def look(request):
    return JsonResponse({"visits": request.session.get("visits", 0), "by": os.getpid()})


def keep_the_gil(_request):
    ctypes.PyDLL(None).sleep(3)  # As a large `json.loads` does.
    return JsonResponse({})


def ready(_request):
    is_ready = REDIS or __import__("meshcache").node().ready
    return JsonResponse({}, status=200 if is_ready else 503)


def health(_request):
    return JsonResponse({})


def fill(request):
    """Store as many sessions as the query says, of its size."""
    size, keys = int(request.GET["size"]), list_keys(request)
    return JsonResponse(
        {"failed": cache.set_many(dict.fromkeys(keys, "x" * size), None)}
    )


def count(request):
    return JsonResponse({"count": len(cache.get_many(list_keys(request)))})


def list_keys(request):
    return [f"session{number}" for number in range(int(request.GET["number"]))]


VIEWS = visit, look, keep_the_gil, ready, health, fill, count
urlpatterns = [path(view.__name__, view) for view in VIEWS]
application = get_wsgi_application()
