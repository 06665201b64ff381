"""A Django site with its sessions in the cache, a Celery task, and a migration.

`python -m shop [PRICE]` is the migration. Files stand in for a database and a broker.
"""

import os
import sys
from pathlib import Path

from celery import Celery
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

PRICE = Path("/data/price")
QUEUE = Path("/data/queue")
BACKEND = "meshcache.integrations.django.MeshCache"

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    SECRET_KEY="only for this demo",  # noqa: S106
    ROOT_URLCONF=__name__,
    TIME_ZONE=None,
    USE_TZ=False,
    INSTALLED_APPS=["meshcache"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    CACHES={n: {"BACKEND": BACKEND, "LOCATION": n} for n in ("default", "sessions")},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    SESSION_CACHE_ALIAS="sessions",
)
application = get_wsgi_application()
queue = Celery("shop", broker="filesystem://")
queue.conf.worker_enable_remote_control = False
queue.conf.broker_transport_options = {
    "data_folder_in": str(QUEUE),
    "data_folder_out": str(QUEUE),
    "control_folder": "/data/control",
}


def change_price(price: str) -> None:
    """Write the price to the database, and delete the cached one."""
    PRICE.write_text(price)
    cache.delete("price")


change_price_task = queue.task(change_price)


def serve_user(request: HttpRequest) -> HttpResponse:
    """Return the visitor's name. A POST logs in first."""
    if request.method == "POST":
        request.session["name"] = request.body.decode()
    return HttpResponse(request.session.get("name", ""), "text/plain")


def serve_price(request: HttpRequest) -> HttpResponse:
    """Return the cached price. A POST has a task worker change it."""
    if request.method == "POST":
        change_price_task.delay(request.body.decode())
        return HttpResponse(status=202)
    return HttpResponse(cache.get_or_set("price", PRICE.read_text, None), "text/plain")


urlpatterns = [
    path("user", serve_user),
    path("price", serve_price),
    path("release", lambda _: HttpResponse(os.environ["RELEASE"], "text/plain")),
]

if __name__ == "__main__":
    QUEUE.mkdir(exist_ok=True)
    if sys.argv[1:]:
        change_price(sys.argv[1])
    elif not PRICE.exists():
        change_price("10")
