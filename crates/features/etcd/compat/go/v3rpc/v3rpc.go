// Package v3rpc stands in for etcd's package, and holds the progress interval for new clusters.
package v3rpc

import "time"

var interval = 10 * time.Minute

func GetProgressReportInterval() time.Duration      { return interval }
func SetProgressReportInterval(value time.Duration) { interval = value }
