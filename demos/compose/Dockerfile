FROM python:3.13 AS build
COPY pyproject.toml hatch_build.py README.md LICENSE /src/
COPY meshcache /src/meshcache
COPY demos /src/demos
RUN pip wheel --no-deps --wheel-dir /wheels /src

FROM python:3.13-slim
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir "$(ls /wheels/*)[cli]" celery django gunicorn
RUN echo app:x:10001: >> /etc/group
# A new volume gets the owner that its directory has in the image.
RUN mkdir /cache /data && chown 10001:10001 /cache /data
WORKDIR /app
COPY demos/compose/shop.py demos/compose/gunicorn.conf.py ./
ARG RELEASE=1
ENV HOME=/tmp RELEASE=$RELEASE
USER 10001:10001
