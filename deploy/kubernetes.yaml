# Three nodes as a StatefulSet. Build the image with `deploy/package image` and push it to your registry.
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl exec flotilla-0 -- /flotilla cluster init --name fra
#   kubectl exec flotilla-0 -- /flotilla cluster token create --uses 1000 --ttl 10y |
#     kubectl create secret generic flotilla-join --from-file=token=/dev/stdin
#   kubectl exec -i flotilla-0 -- /flotilla app apply -f - < web.toml
# The other pods join when the kubelet has mounted that secret, within about a minute, and so does every pod that
# `kubectl scale` adds later. Anyone who can read the secret can add a node. Before scaling down, run `flotilla node remove`.
# An app on port 8080 is available on port 80 of the service `web`. Its targets may be "k8s:NAMESPACE/SERVICE:PORT".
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
    token_file = "/etc/flotilla-join/token"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: flotilla
---
# Allows `k8s:` targets in this namespace. Repeat the Role and its binding in other namespaces, or use a ClusterRole.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: flotilla
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: flotilla
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: flotilla }
subjects:
  # In another namespace, add the `namespace` of the service account.
  - { kind: ServiceAccount, name: flotilla }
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
      serviceAccountName: flotilla
      # Longer than [traffic] drain plus twice balancer_delay.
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
            - { name: join, mountPath: /etc/flotilla-join, readOnly: true }
            - { name: data, mountPath: /var/lib/flotilla }
      volumes:
        - name: settings
          configMap: { name: flotilla }
        - name: join
          # The secret is created after the first pod has started.
          secret: { secretName: flotilla-join, optional: true }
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
