{{/* The labels that select the peers, and not the job. */}}
{{- define "skein.peers" -}}
app.kubernetes.io/name: skein
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: peer
{{- end }}

{{/* What follows the name of a pod in its ticket and its certificate. */}}
{{- define "skein.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* This and the next meet the Pod Security Standard "restricted". */}}
{{- define "skein.pod" -}}
automountServiceAccountToken: false
# The variables for a service named skein would look like settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 6278
  runAsGroup: 6278
  fsGroup: 6278
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "skein.container" -}}
image: {{ required "set image to one that was built from dist/Containerfile" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}
