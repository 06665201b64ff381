apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-cache
data:
  MESHCACHE_CLUSTER: shop
  MESHCACHE_PRESET: lan
  MESHCACHE_SEEDS: dns://shop-mesh:7946
  MESHCACHE_SECRET_FILE: /etc/meshcache/secret
  MESHCACHE_MAX_BYTES: 128MB
  MESHCACHE_RUNTIME_DIR: /dev/shm
