"""An application that has a cache, in every form. It uses it only when asked to."""

import asyncio
import os
import signal
import sys
from pathlib import Path

STYLE = os.environ.get("STYLE", "memoize")
HANDLER = os.environ.get("HANDLER")


def count_things():
    import meshcache

    return str(len(meshcache.Cache("things", ttl=600).get_many(range(400))))


def write_count():
    Path("count.tmp").write_text(count_things())
    Path("count.tmp").rename("count")


async def asgi(scope, _receive, send):
    if scope["type"] != "http":
        return
    if scope["path"] != "/things":
        await asyncio.to_thread(Path("requested").touch)
        await asyncio.sleep(float(scope["path"][1:]))
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": count_things().encode()})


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
    urlpatterns += [path("things", lambda _: HttpResponse(count_things()))]
    wsgi, asgi = get_wsgi_application(), get_asgi_application()
elif STYLE == "flask":
    import flask
    import flask_caching

    wsgi = flask.Flask(__name__)
    wsgi.config["CACHE_TYPE"] = "meshcache.integrations.cachelib.MeshCache"
    flask_caching.Cache(wsgi)
    wsgi.get("/things")(count_things)
elif STYLE == "fastapi":
    import fastapi

    from meshcache.integrations.asgi import lifespan

    asgi = fastapi.FastAPI(lifespan=lifespan())
    asgi.get("/things")(lambda: int(count_things()))
elif STYLE == "fastapi-plain":
    import fastapi

    import meshcache

    app, sessions = fastapi.FastAPI(), meshcache.Cache("sessions")
    app.get("/things")(lambda: int(count_things()))
elif STYLE == "litestar":
    import litestar

    import meshcache

    @litestar.get("/things", sync_to_thread=True)
    def things() -> str:
        return count_things()

    app, sessions = litestar.Litestar([things]), meshcache.Cache("sessions")
else:
    import meshcache

    @meshcache.memoize
    def price(tea):
        return len(tea)


if "celery" in sys.modules:
    app = sys.modules["celery"].Celery(broker=os.environ["REDIS"])
    app.task(write_count)

if os.environ.get("READS_WHILE_LOADING"):
    count_things()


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
