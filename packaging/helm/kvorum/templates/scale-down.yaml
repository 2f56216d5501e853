{{- $members := int (include "kvorum.currentMembers" .) }}
{{- if gt $members (int .Values.replicas) }}
# Removes the leaving members before Kubernetes deletes their pods. If that fails, so does the upgrade.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-down
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  # Less than Helm's default timeout, so that no member is removed after Helm has given up.
  activeDeadlineSeconds: 240
  # The pod lacks the members' labels, or the services would select it.
  template:
    spec:
      {{- include "kvorum.podSettings" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: remove
          image: {{ include "kvorum.image" . }}
          command:
            - sh
            - -ec
            # Exit code 3 means that the node is not a member, as after an earlier attempt.
            - |
              for id in {{ untilStep $members (int .Values.replicas) -1 | join " " }}; do
                kvorum member remove "$id" --timeout 30s || [ $? = 3 ]
              done
          env:
            - name: KVORUM_ENDPOINTS
              value: {{ include "kvorum.addresses" (list . 21001) }}
            - name: KVORUM_CACERT
              value: /etc/kvorum-tls/ca.crt
            - name: KVORUM_TOKEN_FILE
              value: /etc/kvorum/secret
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 128Mi}
          securityContext:
            {{- include "kvorum.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: secret, mountPath: /etc/kvorum, readOnly: true}
            - {name: tls, mountPath: /etc/kvorum-tls, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: {{ include "kvorum.secret" . | quote }}, defaultMode: 0440}
        - name: tls
          secret: {secretName: {{ include "kvorum.tlsSecret" . | quote }}, defaultMode: 0440}
{{- end }}
