# Replicas of worker.py that share a lock. Store the lock server's URL first:
#
#   kubectl create secret generic lock-server \
#     --from-literal=url=rediss://locker:password@redis.example.com:6379/0
#
# The worker opens its port only after it has reached the lock server, so a
# rollout with a wrong URL fails the startup probe. Later probes do not contact
# the lock server.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: invoice-worker
spec:
  replicas: 3
  selector:
    matchLabels:
      app: invoice-worker
  template:
    metadata:
      labels:
        app: invoice-worker
    spec:
      terminationGracePeriodSeconds: 30
      containers:
        - name: worker
          image: registry.example.com/shop:1.0
          command: ["python", "worker.py"]
          env:
            - name: FENCEDLOCK_URL
              valueFrom:
                secretKeyRef:
                  name: lock-server
                  key: url
            - name: PORT
              value: "8080"
          startupProbe:
            httpGet:
              path: /healthz
              port: 8080
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /healthz
              port: 8080
