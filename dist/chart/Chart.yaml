apiVersion: v2
name: skein
description: A cell (cluster) of Skein, a distributed, transactional key-value database with an HTTP API
type: application
version: 0.10.0
appVersion: "0.10.0"
