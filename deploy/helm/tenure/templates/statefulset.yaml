{{- $name := include "tenure.name" . }}
{{- $peers := printf "%s-peers.%s.svc" $name .Release.Namespace }}
{{- $size := "4Gi" }}
{{- range lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "volumeClaimTemplates" list }}
{{- $size = .spec.resources.requests.storage }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # The first pod is not ready until it has found the others. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "tenure.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tenure.labels" . | nindent 8 }}
      {{- with .Values.secret.value }}
      annotations:
        # Restarts the pods when the secret changes.
        checksum/secret: {{ toString . | sha256sum | quote }}
      {{- end }}
    spec:
      # A node hands its flows over and exits within 25 seconds of SIGTERM.
      terminationGracePeriodSeconds: 30
      # Service links would add variables that start with TENURE_, which could be mistaken for settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7070
        runAsGroup: 7070
        fsGroup: 7070
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "tenure.selector" . | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "tenure.selector" . | nindent 14 }}
      containers:
        - name: tenure
          image: "{{ required "set image.repository to the repository that you pushed the image to; see the chart's README.md" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          ports:
            - { name: api, containerPort: 7070 }
            - { name: peer, containerPort: 7071 }
          env:
            - { name: TENURE_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # A pod's address changes when it is replaced, but its name does not.
            - { name: TENURE_ADVERTISE, value: "$(TENURE_NAME).{{ $peers }}" }
            - name: TENURE_SECRET
              valueFrom: { secretKeyRef: { name: {{ .Values.secret.existing | default $name | quote }}, key: secret } }
            - { name: TENURE_API, value: "0.0.0.0:7070" }
            - { name: TENURE_PEER, value: "0.0.0.0:7071" }
            - { name: TENURE_LOG_FORMAT, value: json }
            - { name: TENURE_STORE, value: {{ .Values.store | quote }} }
            {{- if eq .Values.store "embedded" }}
            - { name: TENURE_JOIN, value: "{{ $peers }}:7071" }
            {{- /* The value is capped at 3, so that scaling does not change the pod template and restart the pods. */}}
            - { name: TENURE_BOOTSTRAP_EXPECT, value: {{ min 3 .Values.replicas | quote }} }
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.extraEnvFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          # Never use /readyz here: an outage of the store would kill all containers, and disconnect their feeds.
          livenessProbe:
            httpGet: { path: /healthz, port: api }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # While the store is unavailable, no pod is ready, so the disruption budget allows no eviction.
          readinessProbe:
            httpGet: { path: /readyz, port: api }
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/tenure }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- with .Values.extraVolumes }}
      volumes: {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size | default $size | quote }} }
