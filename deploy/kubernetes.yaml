# Three nodes as a StatefulSet. Build the image with `deploy/package image` and push it to your registry.
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl exec flotilla-0 -- /flotilla cluster init --name fra
#   kubectl exec -i flotilla-0 -- /flotilla app apply -f - < web.toml
# Pods become ready once the cluster exists. An app on port 8080 is then available on port 80 of the service `web`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: flotilla
data:
  node.toml: |
    # The name and the address of each node come from its pod.
    [admin]
    listen = ":7401"

    [join]
    addresses = ["flotilla-0.flotilla:7400", "flotilla-1.flotilla:7400", "flotilla-2.flotilla:7400"]
---
# DNS names for peer discovery, published even before the pods are ready.
apiVersion: v1
kind: Service
metadata:
  name: flotilla
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: flotilla }
  ports:
    - { name: cluster, port: 7400 }
    - { name: admin, port: 7401 }
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: LoadBalancer
  # Preserves the client address for apps.
  externalTrafficPolicy: Local
  selector: { app: flotilla }
  ports:
    - { name: http, port: 80, targetPort: 8080 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: flotilla
spec:
  serviceName: flotilla
  replicas: 3
  # No pod becomes ready until all of them have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: flotilla }
  template:
    metadata:
      labels: { app: flotilla }
    spec:
      # Longer than [traffic] drain.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        sysctls:
          # Apps may listen on ports below 1024.
          - { name: net.ipv4.ip_unprivileged_port_start, value: "0" }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: flotilla }
      containers:
        - name: flotilla
          image: flotilla
          env:
            - name: FLOTILLA_NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: FLOTILLA_CLUSTER_ADVERTISE
              value: $(FLOTILLA_NODE_NAME).flotilla:7400
          ports:
            - { name: cluster, containerPort: 7400 }
            - { name: admin, containerPort: 7401 }
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: settings, mountPath: /etc/flotilla, readOnly: true }
            - { name: data, mountPath: /var/lib/flotilla }
      volumes:
        - name: settings
          configMap: { name: flotilla }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
---
# A majority of the three has to stay up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flotilla
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: flotilla }
