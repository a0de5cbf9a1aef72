# A site of three nodes, for any namespace. It needs your image, and the Secret imirror-site with the site's token.
# docs/build-farms.md has the commands.

# Clients use this Service.
apiVersion: v1
kind: Service
metadata:
  name: imirror
spec:
  selector:
    app.kubernetes.io/name: imirror
  ports:
    - name: http
      port: 3142
---
# The nodes find each other by this name.
apiVersion: v1
kind: Service
metadata:
  name: imirror-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: imirror
  ports:
    - name: peers
      port: 3142
      protocol: UDP
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: imirror
spec:
  replicas: 3
  podManagementPolicy: Parallel
  # A rolling restart waits this long before it stops the next node, so that the Service uses the restarted one again.
  minReadySeconds: 5
  serviceName: imirror-peers
  selector:
    matchLabels:
      app.kubernetes.io/name: imirror
  template:
    metadata:
      labels:
        app.kubernetes.io/name: imirror
    spec:
      automountServiceAccountToken: false
      # The node would take the Services' variables, such as IMIRROR_PORT, for mistyped settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 65
      securityContext:
        runAsNonRoot: true
        runAsUser: 3142
        runAsGroup: 3142
        fsGroup: 3142
        # Otherwise every start would visit all cached files, and make the node's key readable by the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: imirror
          image: registry.example.org/imirror:VERSION
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: IMIRROR_PUBLIC_ADDRESS
              value: imirror.$(NAMESPACE).svc:3142
            - name: IMIRROR_SITE_SEEDS
              value: imirror-peers
            - name: IMIRROR_SITE_MDNS
              value: "false"
            - name: IMIRROR_SITE_TOKEN
              valueFrom:
                secretKeyRef:
                  name: imirror-site
                  key: token
            # Keep this below the size of the volume. Some volumes report the size of the whole disk.
            - name: IMIRROR_CACHE_SIZE
              value: 40GiB
          ports:
            - name: http
              containerPort: 3142
            - name: peers
              containerPort: 3142
              protocol: UDP
          # /-/health is unsuitable. It fails if the cache is unwritable, although the node still serves its clients.
          readinessProbe:
            tcpSocket:
              port: http
            periodSeconds: 2
          lifecycle:
            # The Service sends new connections to a stopping pod for a moment.
            preStop:
              sleep:
                seconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /var/lib/imirror
            - name: cache
              mountPath: /var/cache/imirror
            - name: run
              mountPath: /run/imirror
            - name: settings
              mountPath: /etc/imirror/conf.d
              readOnly: true
      volumes:
        - name: run
          emptyDir: {}
        - name: settings
          configMap:
            name: imirror-settings
            optional: true
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
    - metadata:
        name: cache
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 50Gi
