# If the namespace also denies egress, allow the same ports and DNS in that direction.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 8000}
    - from:
        - podSelector:
            matchLabels: {app: shop}
      ports:
        - {port: 7946}
        - {port: 7947}
        # The worker range. Remove it if the network plugin does not support endPort:
        # a worker's two ports must be both open or both closed.
        - {port: 17946, endPort: 18457}
