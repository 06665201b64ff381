# From the root of the repository:
#   docker build -f demos/kubernetes/Dockerfile -t meshcache-shop:1 .
FROM python:3.13 AS build
COPY . /src
RUN pip wheel --no-deps --wheel-dir /wheels /src

FROM python:3.13-slim
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir "$(ls /wheels/*)[cli]" gunicorn
WORKDIR /app
COPY demos/kubernetes/*.py ./
ENV HOME=/tmp
USER 10001
