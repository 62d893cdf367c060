{{- if and .Values.secret.value .Values.secret.existing }}
{{- fail "set either secret.value or secret.existing, not both" }}
{{- end }}
{{- if not .Values.secret.existing }}
{{- $name := include "tenure.name" . }}
{{- $given := .Values.secret.value | toString }}
{{- if and $given (lt (len $given) 32) }}
{{- fail "secret.value must have at least 32 characters; `openssl rand -hex 32` generates one" }}
{{- end }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" "" | b64dec }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "tenure.labels" . | nindent 4 }}
  annotations:
    # Keep this Secret after an uninstall. The volumes remain, and it is needed to decrypt the sealed secrets on them.
    helm.sh/resource-policy: keep
data:
  secret: {{ $given | default $stored | default (randAlphaNum 64) | b64enc | quote }}
{{- end }}
