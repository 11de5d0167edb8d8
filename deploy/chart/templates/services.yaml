apiVersion: v1
kind: Service
metadata:
  name: {{ include "etcd.name" . }}
  {{- include "etcd.metadata" . | nindent 2 }}
spec:
  ports:
  - {name: client, port: 2379, targetPort: client}
  selector:
    {{- include "etcd.selector" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "etcd.name" . }}-headless
  {{- include "etcd.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they are ready, and while they leave.
  publishNotReadyAddresses: true
  ports:
  - {name: client, port: 2379, targetPort: client}
  - {name: peer, port: 2380, targetPort: peer}
  selector:
    {{- include "etcd.selector" . | nindent 4 }}
