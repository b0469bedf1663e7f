// Package integration stands in for etcd's test framework, which runs servers in the test process.
// It requests each cluster from test_suites.py on standard output, and reads the client URLs from
// standard input.
package integration

import (
	"cmp"
	"fmt"
	"math/rand"
	"testing"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
)

const (
	RequestWaitTimeout = 5 * time.Second
	ThroughProxy       = false
)

type ClusterConfig struct {
	Size                        int
	WatchProgressNotifyInterval time.Duration

	// These settings are ignored.
	UseBridge                                          bool
	QuotaBackendBytes                                  int64
	MaxRequestBytes                                    uint
	ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int
}

type ClusterV3 struct {
	clusterInternals
	Members []*member
	clients []*etcd.Client
}

func NewClusterV3(t testing.TB, config *ClusterConfig) *ClusterV3 {
	interval := cmp.Or(config.WatchProgressNotifyInterval, v3rpc.GetProgressReportInterval())
	fmt.Printf("start-cluster %d %dms\n", config.Size, interval.Milliseconds())
	cluster := &ClusterV3{}
	for i := 0; i < config.Size; i++ {
		var url string
		if _, err := fmt.Scan(&url); err != nil {
			t.Fatal(err)
		}
		cluster.clients = append(cluster.clients, connect(t, url))
	}
	return cluster
}

func connect(t testing.TB, urls ...string) *etcd.Client {
	client, err := NewClient(t, etcd.Config{Endpoints: urls, DialTimeout: RequestWaitTimeout})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func NewClient(_ testing.TB, config etcd.Config) (*etcd.Client, error) { return etcd.New(config) }

func (c *ClusterV3) Client(i int) *etcd.Client { return c.clients[i] }
func (c *ClusterV3) RandClient() *etcd.Client  { return c.clients[rand.Intn(len(c.clients))] }

func MakeSingleNodeClients(t testing.TB, c *ClusterV3, _ any) func() *etcd.Client {
	return func() *etcd.Client { return connect(t, c.Client(0).Endpoints()...) }
}

func MakeMultiNodeClients(t testing.TB, c *ClusterV3, _ any) func() *etcd.Client {
	return func() *etcd.Client { return connect(t, c.RandClient().Endpoints()...) }
}

// Clients close when their test ends, and a cluster stops when the next one starts.
func BeforeTest(testing.TB)             {}
func CloseClients(testing.TB, any)      {}
func (*ClusterV3) TakeClient(int)       {}
func (*ClusterV3) Terminate(testing.TB) {}

// The remaining declarations only let the excluded tests compile. Using them panics.
type clusterInternals interface {
	WaitLeader(testing.TB) int
	AddAndLaunchLearnerMember(testing.TB)
	GetLearnerMembers() ([]any, error)
}

type member struct {
	memberInternals
	ElectionTicks int
	ServerConfig  interface{ ReqTimeout() time.Duration }
}

type memberInternals interface {
	Stop(testing.TB)
	Restart(testing.TB) error
	WaitOK(testing.TB)
	StopNotify() chan struct{}
	ReadyNotify() chan struct{}
	GRPCURL() string
	Metric(...string) (string, error)
	Bridge() interface {
		DropConnections()
		PauseConnections()
		UnpauseConnections()
	}
}
