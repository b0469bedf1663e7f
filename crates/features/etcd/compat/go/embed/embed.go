// Package embed stands in for etcd's package, so that the tests build without etcd's server.
package embed

const DefaultMaxTxnOps = 128
