name: meshcache-shop

x-app: &app
  build:
    context: ../..
    dockerfile: demos/compose/Dockerfile
  stop_grace_period: 60s
  environment:
    MESHCACHE_CLUSTER: shop
    MESHCACHE_RUNTIME_DIR: /cache
    MESHCACHE_MAX_BYTES: ${CACHE_SIZE:-256MB}
  volumes:
    - cache:/cache
    - data:/data

services:
  migrate:
    <<: *app
    command: python -m shop
  web:
    <<: *app
    command: gunicorn --workers 4 --bind 0.0.0.0:8000 shop
    ports: ["127.0.0.1:${PORT:-8000}:8000"]
    depends_on: &migrated
      migrate: {condition: service_completed_successfully}
  worker:
    <<: *app
    command: celery --app shop:queue worker --concurrency 2
    depends_on: *migrated

volumes:
  cache:
  data:
