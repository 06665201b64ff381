"""A worker that serves WebSockets with Channels and Socket.IO, through the gateway.

Its arguments are its HTTP port and the gateway's. Each message goes to all clients.
"""

import sys

import socketio
import uvicorn
from channels.generic.websocket import AsyncWebsocketConsumer
from django.conf import settings
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff

import meshcache

port, gateway = map(int, sys.argv[1:])
url = f"redis://127.0.0.1:{gateway}"
retry = {"retry": Retry(ConstantBackoff(0.1), 20)}
settings.configure(
    CHANNEL_LAYERS={
        "default": {
            "BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer",
            "CONFIG": {"hosts": [{"address": url, **retry}]},
        }
    }
)


class Room(AsyncWebsocketConsumer):
    groups = ("room",)

    async def receive(self, text_data):
        message = {"type": "relay", "text": text_data}
        await self.channel_layer.group_send("room", message)

    async def relay(self, message):
        await self.send(message["text"])


manager = socketio.AsyncRedisManager(url, redis_options=retry)
server = socketio.AsyncServer(
    async_mode="asgi", client_manager=manager, async_handlers=False
)


@server.on("say")
async def say(_, text):
    await server.emit("say", text)


meshcache.start(redis=gateway)
app = socketio.ASGIApp(server, Room.as_asgi())
uvicorn.run(app, port=port, lifespan="off", log_level="warning")
