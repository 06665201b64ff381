# One DNS name with the address of every web pod: the seeds of the cache.
apiVersion: v1
kind: Service
metadata:
  name: shop-mesh
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # Pods must find each other to become ready.
  selector: {app: shop, component: web}
  ports:
    - {name: mesh-control, port: 7946}
    - {name: mesh-data, port: 7947}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app: shop, component: web}
  ports:
    - {name: http, port: 80, targetPort: http}
