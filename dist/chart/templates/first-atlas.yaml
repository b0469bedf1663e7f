{{- /* Not a hook: helm install --wait would wait for ready pods, and these wait for the atlas. */}}
{{- if and .Values.firstAtlas.enabled .Release.IsInstall }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-first-atlas
spec:
  template:
    spec:
      {{- include "skein.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: first-atlas
          {{- include "skein.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              . /run/skein/admin.env
              export SKEIN_CA=/run/skein/ca.pem
              unset SKEIN_DIR
              while :; do
                status=$(skein status --json) || true
                healthy=$(echo "$status" | grep -o '"health":"healthy"' | wc -l)
                if [ "$healthy" -ge {{ .Values.peers }} ]; then break; fi
                echo "waiting: $healthy of {{ .Values.peers }} peers are up"
                sleep 2
              done
              # The volumes of an earlier installation have an atlas already.
              case $status in
                *'"cohorts":[{'*) echo "the cell has an atlas" ;;
                # A peer may still report a recent DNS lookup failure.
                *) until skein atlas apply --spread all --yes; do sleep 2; done ;;
              esac
          resources:
            requests: { cpu: 10m, memory: 64Mi }
            limits: { memory: 128Mi }
          volumeMounts:
            - { name: admin, mountPath: /run/skein, readOnly: true }
      volumes:
        - name: admin
          secret:
            secretName: {{ .Values.firstAtlas.secret | default (printf "%s-admin" .Release.Name) }}
            defaultMode: 288 # 0440
{{- end }}
