apiVersion: v2
name: etcd
description: An etcd cluster (Mainstay) whose members recover automatically
type: application
version: 0.4.0-dev
appVersion: 3.7.5-mainstay0.4.0-dev
kubeVersion: ">=1.27.0-0"
keywords: [etcd, mainstay, key-value]
