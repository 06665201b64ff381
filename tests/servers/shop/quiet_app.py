"""An application that has a cache and has not used it yet, in every form."""

import asyncio
import os
import signal
import sys
from pathlib import Path

STYLE = os.environ.get("STYLE", "memoize")
HANDLER = os.environ.get("HANDLER")


async def asgi(scope, _receive, send):
    if scope["type"] == "http":
        await asyncio.to_thread(Path("requested").touch)
        await asyncio.sleep(2)  # So that this worker stops later than the others.
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})


if STYLE.startswith("django"):
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.cache import cache
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    settings.configure(
        SECRET_KEY="test",
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        INSTALLED_APPS=["meshcache"] if STYLE == "django" else [],
        CACHES={"default": {"BACKEND": "meshcache.integrations.django.MeshCache"}},
    )
    urlpatterns = [path("", lambda _: HttpResponse(cache.get("key")))]
    wsgi, asgi = get_wsgi_application(), get_asgi_application()
elif STYLE == "flask":
    import flask
    import flask_caching

    wsgi = flask.Flask(__name__)
    wsgi.config["CACHE_TYPE"] = "meshcache.integrations.cachelib.MeshCache"
    flask_caching.Cache(wsgi)
elif STYLE == "fastapi":
    import fastapi

    from meshcache.integrations.asgi import lifespan

    asgi = fastapi.FastAPI(lifespan=lifespan())
else:
    import meshcache

    @meshcache.memoize
    def price(tea):
        return len(tea)


if "celery" in sys.modules:
    app = sys.modules["celery"].Celery(broker="memory://")


def on_sigterm(number, frame):
    """Behave as libraries do that add their own handler to the server's."""
    if HANDLER == "exit":
        sys.exit()
    if callable(previous):
        previous(number, frame)
    else:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


if HANDLER:
    previous = signal.signal(signal.SIGTERM, on_sigterm)
