apiVersion: v2
name: etcd
description: A stand-in for Bitnami's etcd chart, with its paths, user and environment, and without its scripts
version: 1.0.0
