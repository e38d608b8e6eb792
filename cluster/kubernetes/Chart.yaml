apiVersion: v2
name: hearth
description: A clustered HTTP service with a replicated key-value store
version: 0.8.0
appVersion: 0.8.0
kubeVersion: '>=1.27.0-0'
