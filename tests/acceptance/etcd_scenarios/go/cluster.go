// Replaces the in-process cluster of etcd's integration tests with processes of $STORE, which is of
// the kind $STORE_KIND, on the 100 ports from $BASE. Peers connect through relays, so that a test
// can cut the links between them.
package integration

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const RequestWaitTimeout, tickDuration, electionTicks = 5 * time.Second, 50 * time.Millisecond, 10

func fixture(folder, name string) transport.TLSInfo {
	folder = MustAbsPath(folder) + "/"
	return transport.TLSInfo{CertFile: folder + name + ".crt", KeyFile: folder + name + ".key.insecure", TrustedCAFile: folder + "ca.crt", ClientCertAuth: true}
}

var TestTLSInfo, testTLSInfoIP = fixture("../fixtures", "server"), fixture("../fixtures", "server-ip")
var testTLSInfoExpired, testTLSInfoExpiredIP = fixture("fixtures-expired", "server"), fixture("fixtures-expired", "server-ip")
var isEtcd = os.Getenv("STORE_KIND") == "etcd"

// ClusterConfig has the fields that the tests set. Hearth has no settings for most of them.
type ClusterConfig struct {
	Size, ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize          int
	PeerTLS, ClientTLS                                                *transport.TLSInfo
	UseGRPC, UseIP, UseBridge, UseTCP, SkipCreatingClient             bool
	EnableLeaseCheckpoint, LeaseCheckpointPersist                     bool
	MaxTxnOps, MaxRequestBytes                                        uint
	SnapshotCount, SnapshotCatchUpEntries                             uint64
	QuotaBackendBytes                                                 int64
	GRPCKeepAliveMinTime, GRPCKeepAliveInterval, GRPCKeepAliveTimeout time.Duration
	LeaseCheckpointInterval, WatchProgressNotifyInterval              time.Duration
}

type grpcAPI struct {
	Cluster     pb.ClusterClient
	KV          pb.KVClient
	Lease       pb.LeaseClient
	Watch       pb.WatchClient
	Maintenance pb.MaintenanceClient
	Auth        pb.AuthClient
	Lock        lockpb.LockClient
	Election    epb.ElectionClient
}

var portsUsed atomic.Int32

func listen() net.Listener {
	base, _ := strconv.Atoi(os.Getenv("BASE"))
	for try := 0; try < 100; try++ {
		if l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", base+int(portsUsed.Add(1))%100)); err == nil {
			return l
		}
	}
	panic("shim: no free port")
}

func freeAddress() string { l := listen(); defer l.Close(); return l.Addr().String() }

func waitUntil(what string, done func() bool) {
	for end := time.Now().Add(30 * time.Second); !done(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			panic("shim: timed out waiting for " + what)
		}
	}
}

type dialer string

func (d dialer) Dial() (net.Conn, error) { return net.Dial("tcp", string(d)) }

type ServerConfig struct {
	Name, DataDir         string
	PeerURLs              types.URLs
	ElectionTicks, TickMs int
	QuotaBackendBytes     int64
}

func (ServerConfig) ReqTimeout() time.Duration { return 6 * time.Second }

type member struct {
	ServerConfig
	ClientTLSInfo                                *transport.TLSInfo
	DialOptions                                  []grpc.DialOption
	s                                            *member // the tests' name for the server
	of                                           *cluster
	grpcURL, address, front, peer, web, joinWith string
	relay                                        net.Listener
	link                                         *bridge
	process                                      *exec.Cmd
	pid                                          atomic.Int32
	ended                                        chan struct{}
	id                                           types.ID
}

type cluster struct {
	cfg     ClusterConfig
	Members []*member
	cuts    sync.Map // of [2]*member
}

func (c *cluster) newMember(t testutil.TB) *member {
	m := &member{of: c, ClientTLSInfo: c.cfg.ClientTLS, address: freeAddress(), peer: freeAddress(), web: freeAddress(), relay: listen()}
	m.s, m.Name, m.DataDir, m.front = m, fmt.Sprint("m", len(c.Members)), filepath.Join(t.TempDir(), "data"), m.address
	m.ElectionTicks, m.TickMs, m.QuotaBackendBytes = 50, 10, c.cfg.QuotaBackendBytes
	if c.cfg.UseBridge {
		m.front = freeAddress()
	}
	m.grpcURL, m.PeerURLs = m.url(m.front), types.MustNewURLs([]string{"http://" + m.relay.Addr().String()})
	c.Members = append(c.Members, m)
	go m.relayPeers()
	return m
}

func (m *member) url(address string) string {
	if m.of.cfg.ClientTLS != nil {
		return "https://" + address
	}
	return "http://" + address
}

// remoteInode returns the inode of the other end of a loopback connection, or 0 if that is closed.
// It uses sock_diag(7), because reading all of /proc/net/tcp outlasts Raft's timeouts on a busy host.
func remoteInode(connection net.Conn) uint32 {
	fd, err := syscall.Socket(syscall.AF_NETLINK, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, syscall.NETLINK_INET_DIAG)
	if err != nil {
		panic(err)
	}
	socket := os.NewFile(uintptr(fd), "sock_diag")
	defer socket.Close()
	const byFamily, inodeOffset = 20, syscall.NLMSG_HDRLEN + 68
	request := struct { // nlmsghdr and inet_diag_req_v2
		syscall.NlMsghdr
		Family, Protocol uint8
		_                [6]byte
		Ports            [2][2]byte
		Addresses        [2][16]byte
		_                uint32
		Cookie           int64
	}{Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, Cookie: -1}
	request.Len, request.Type, request.Flags = uint32(binary.Size(request)), byFamily, syscall.NLM_F_REQUEST
	for i, end := range []net.Addr{connection.RemoteAddr(), connection.LocalAddr()} {
		binary.BigEndian.PutUint16(request.Ports[i][:], uint16(end.(*net.TCPAddr).Port))
		copy(request.Addresses[i][:], end.(*net.TCPAddr).IP.To4())
	}
	response := make([]byte, 1024)
	if err = binary.Write(socket, binary.NativeEndian, request); err == nil {
		_, err = socket.Read(response)
	}
	if err != nil {
		panic(err)
	}
	if binary.NativeEndian.Uint16(response[4:]) != byFamily {
		return 0
	}
	return binary.NativeEndian.Uint32(response[inodeOffset:])
}

// caller finds the member that holds the other end of a connection.
func (c *cluster) caller(connection net.Conn) *member {
	socket := fmt.Sprintf("socket:[%d]", remoteInode(connection))
	for _, m := range c.Members {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", m.pid.Load()))
		for _, file := range files {
			if target, _ := os.Readlink(file); target == socket {
				return m
			}
		}
	}
	return nil
}

// relayPeers drops what is sent over a cut link, and closes such a connection when the link is restored.
func (m *member) relayPeers() {
	for {
		in, err := m.relay.Accept()
		if err != nil {
			return
		}
		go func() {
			defer in.Close()
			out, err := net.Dial("tcp", m.peer)
			if err != nil {
				return
			}
			defer out.Close()
			caller := sync.OnceValue(func() *member { return m.of.caller(in) })
			isCut := func() (cut bool) {
				m.of.cuts.Range(func(pair, _ any) bool { cut = pair == [2]*member{m, caller()}; return !cut })
				return cut
			}
			done := make(chan bool, 2)
			pass := func(to, from net.Conn) {
				defer func() { done <- true }()
				for buffer, lost := make([]byte, 1<<15), false; ; {
					n, err := from.Read(buffer)
					if cut := isCut(); cut && err == nil {
						lost = true
						continue
					} else if lost {
						return
					}
					if _, failed := to.Write(buffer[:n]); err != nil || failed != nil {
						return
					}
				}
			}
			go pass(in, out)
			go pass(out, in)
			<-done
		}()
	}
}

func (m *member) InjectPartition(_ testutil.TB, others ...*member) {
	for _, o := range others {
		m.of.cuts.Store([2]*member{m, o}, true)
		m.of.cuts.Store([2]*member{o, m}, true)
	}
}

func (m *member) RecoverPartition(_ testutil.TB, others ...*member) {
	for _, o := range others {
		m.of.cuts.Delete([2]*member{m, o})
		m.of.cuts.Delete([2]*member{o, m})
	}
}

func (m *member) arguments() []string {
	cfg, peers, progress := m.of.cfg, []string{}, m.of.cfg.WatchProgressNotifyInterval
	if progress == 0 {
		progress = v3rpc.GetProgressReportInterval()
	}
	for _, o := range m.of.Members {
		if isEtcd {
			peers = append(peers, o.Name+"="+o.PeerURLs.String())
		} else if o.joinWith == "" {
			peers = append(peers, o.Name+"="+o.relay.Addr().String())
		}
	}
	var args []string
	set := func(name string, value any) {
		if text := fmt.Sprint(value); text != "" && text != "0" && text != "0s" && text != "false" {
			args = append(args, "--"+name+"="+text)
		}
	}
	var files transport.TLSInfo
	if cfg.ClientTLS != nil {
		files = *cfg.ClientTLS
	}
	set("name", m.Name)
	set("data-dir", m.DataDir)
	set("initial-cluster", strings.Join(peers, ","))
	settings := map[string]any{"etcd-listen": m.address, "etcd-advertise": m.front, "http-listen": m.web, "peer-listen": m.peer,
		"peer-advertise": m.relay.Addr(), "etcd-progress-notify-interval": fmt.Sprint(progress.Milliseconds(), "ms"),
		"security-tls-cert": files.CertFile, "security-tls-key": files.KeyFile, "join": m.joinWith, "shutdown-timeout": "2s",
		"etcd-request-bytes-max": cfg.MaxRequestBytes, "etcd-txn-operations-max": cfg.MaxTxnOps, "storage-data-bytes-max": m.QuotaBackendBytes}
	if m.joinWith != "" {
		settings["cluster-role"] = "learner"
	}
	if isEtcd {
		settings = map[string]any{"listen-client-urls": m.url(m.address), "advertise-client-urls": m.url(m.front),
			"listen-peer-urls": "http://" + m.peer, "initial-advertise-peer-urls": m.PeerURLs.String(), "heartbeat-interval": 50,
			"election-timeout": 500, "unsafe-no-fsync": true, "cert-file": files.CertFile, "key-file": files.KeyFile,
			"experimental-watch-progress-notify-interval": progress, "max-txn-ops": cfg.MaxTxnOps, "max-request-bytes": cfg.MaxRequestBytes,
			"quota-backend-bytes": m.QuotaBackendBytes, "snapshot-count": cfg.SnapshotCount, "grpc-keepalive-min-time": cfg.GRPCKeepAliveMinTime,
			"grpc-keepalive-interval": cfg.GRPCKeepAliveInterval, "grpc-keepalive-timeout": cfg.GRPCKeepAliveTimeout, "bcrypt-cost": 4,
			"experimental-enable-lease-checkpoint": cfg.EnableLeaseCheckpoint, "experimental-enable-lease-checkpoint-persist": cfg.LeaseCheckpointPersist}
		if m.joinWith != "" {
			settings["initial-cluster-state"] = "existing"
		}
		args = append(args, "--strict-reconfig-check=false")
	}
	for name, value := range settings {
		set(name, value)
	}
	return args
}

func (m *member) Launch() error {
	log, err := os.OpenFile(os.Getenv("STORE_LOG")+m.Name, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	process, ended := exec.Command(os.Getenv("STORE"), m.arguments()...), make(chan struct{})
	process.Stdout, process.Stderr, process.Env = log, log, []string{}
	if err := process.Start(); err != nil {
		return err
	}
	m.process, m.ended = process, ended
	m.pid.Store(int32(process.Process.Pid))
	go func() { process.Wait(); close(ended) }()
	waitUntil("the port of "+m.Name, func() bool {
		connection, err := net.Dial("tcp", m.address)
		return err == nil && connection.Close() == nil
	})
	if m.front != m.address {
		l, err := net.Listen("tcp", m.front)
		if err != nil {
			return err
		}
		m.link, _ = newBridge(dialer(m.address), l)
	}
	return nil
}

// kill uses SIGKILL, because etcd's in-process Stop does not transfer leadership either.
func (m *member) kill() {
	if m.link != nil {
		m.link.Close()
		m.link = nil
	}
	if m.process != nil {
		m.process.Process.Kill()
		<-m.ended
		m.process = nil
	}
}

func (m *member) Stop(testutil.TB)               { m.kill() }
func (m *member) Terminate(t testutil.TB)        { m.Stop(t) }
func (m *member) Restart(testutil.TB) error      { return m.Launch() }
func (m *member) Pause()                         { m.InjectPartition(nil, m.of.Members...) }
func (m *member) Resume()                        { m.RecoverPartition(nil, m.of.Members...) }
func (m *member) Bridge() *bridge                { return m.link }
func (m *member) GRPCURL() string                { return m.grpcURL }
func (m *member) ID() types.ID                   { return m.id }
func (m *member) StopNotify() <-chan struct{}    { return m.ended }
func (m *member) ElectionTimeout() time.Duration { return electionTicks * tickDuration }
func (m *member) WaitStarted(testutil.TB) {
	waitUntil("a start", func() bool { return m.status() != nil })
}
func (m *member) WaitOK(testutil.TB) {
	waitUntil("a leader", func() bool { return m.status().GetLeader() != 0 })
}

func (m *member) ReadyNotify() <-chan struct{} {
	m.WaitOK(nil)
	ready := make(chan struct{})
	close(ready)
	return ready
}

// ask uses a connection of its own, which bypasses the bridge.
func (m *member) ask(call func(context.Context, grpcAPI) error) error {
	options := clientv3.Config{Endpoints: []string{m.url(m.address)}, Logger: zap.NewNop()}
	if files := m.of.cfg.ClientTLS; files != nil {
		if options.TLS, _ = files.ClientConfig(); options.TLS != nil {
			options.TLS.InsecureSkipVerify = true
		}
	}
	client, err := clientv3.New(options)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return call(ctx, toGRPC(client))
}

func (m *member) status() (status *pb.StatusResponse) {
	m.ask(func(ctx context.Context, api grpcAPI) (err error) {
		if status, err = api.Maintenance.Status(ctx, &pb.StatusRequest{}); err == nil {
			m.id = types.ID(status.Header.MemberId)
		}
		return err
	})
	return status
}

func (m *member) TransferLeadership() error {
	for _, o := range m.of.Members {
		if o != m && o.joinWith == "" {
			return m.ask(func(ctx context.Context, api grpcAPI) error {
				_, err := api.Maintenance.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: uint64(o.id)})
				return err
			})
		}
	}
	return nil
}

func (m *member) Metric(name string, labels ...string) (string, error) {
	address := m.address
	if !isEtcd {
		if name != "etcd_debugging_mvcc_watcher_total" {
			return "", fmt.Errorf("shim: Hearth has no metric %s", name)
		}
		address, name = m.web, "hearth_watch_streams"
	}
	answer, err := http.Get("http://" + address + "/metrics")
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	for _, line := range strings.Split(string(text), "\n") {
		matches := strings.HasPrefix(line, name)
		for _, label := range labels {
			matches = matches && strings.Contains(line, label)
		}
		if matches {
			return strings.Fields(line)[1], nil
		}
	}
	return "", err
}

func NewClientV3(m *member) (*clientv3.Client, error) {
	options := clientv3.Config{Endpoints: []string{m.grpcURL}, DialTimeout: 5 * time.Second, DialOptions: append(m.DialOptions, grpc.WithBlock()),
		MaxCallSendMsgSize: m.of.cfg.ClientMaxCallSendMsgSize, MaxCallRecvMsgSize: m.of.cfg.ClientMaxCallRecvMsgSize}
	if m.ClientTLSInfo != nil {
		options.TLS, _ = m.ClientTLSInfo.ClientConfig()
	}
	return clientv3.New(options)
}

func checkLeaderTransition(m *member, old uint64) (leader uint64) {
	waitUntil("another leader", func() bool { leader = m.status().GetLeader(); return leader != 0 && leader != old })
	return leader
}

func NewClusterByConfig(t testutil.TB, cfg *ClusterConfig) *cluster {
	c := &cluster{cfg: *cfg}
	for len(c.Members) < cfg.Size {
		c.newMember(t)
	}
	return c
}

func (c *cluster) Launch(t testutil.TB) {
	t.Cleanup(func() { c.Terminate(t) })
	for _, m := range c.Members {
		if err := m.Launch(); err != nil {
			t.Fatal(err)
		}
	}
	c.WaitLeader(t)
	fmt.Fprintln(os.Stderr, "a store was started")
}

func (c *cluster) Terminate(testutil.TB) {
	c.cuts.Clear()
	for _, m := range c.Members {
		m.kill()
		m.relay.Close()
	}
}

func (c *cluster) WaitLeader(t testutil.TB) int { return c.waitLeader(t, c.Members) }
func (c *cluster) WaitNoLeader()                { c.waitNoLeader(c.Members) }

// waitLeader waits until the running members follow one of them, and can read.
func (c *cluster) waitLeader(_ testutil.TB, members []*member) (index int) {
	waitUntil("an agreed leader", func() bool {
		leaders := map[uint64]bool{}
		index = -1
		for i, m := range members {
			if m.process == nil {
				continue
			}
			if m.joinWith == "" && m.ask(func(ctx context.Context, api grpcAPI) error {
				_, err := api.KV.Range(ctx, &pb.RangeRequest{Key: []byte("ready")})
				return err
			}) != nil {
				return false
			}
			leader := m.status().GetLeader()
			if leaders[leader] = true; leader != 0 && leader == uint64(m.id) {
				index = i
			}
		}
		return len(leaders) == 1 && index >= 0
	})
	return index
}

func (c *cluster) waitNoLeader(members []*member) {
	for _, m := range members {
		waitUntil(m.Name+" to report no leader", func() bool { s := m.status(); return s != nil && s.Leader == 0 })
	}
}

type ClusterV3 struct {
	*cluster
	clients []*clientv3.Client
}

func NewClusterV3(t testutil.TB, cfg *ClusterConfig) *ClusterV3 {
	c := &ClusterV3{cluster: NewClusterByConfig(t, cfg)}
	c.Launch(t)
	for i := 0; i < cfg.Size && !cfg.SkipCreatingClient; i++ {
		client, err := c.NewClientV3(i)
		if err != nil {
			t.Fatal(err)
		}
		c.clients = append(c.clients, client)
	}
	return c
}

func (c *ClusterV3) Terminate(t testutil.TB) {
	CloseClients(t, c.clients)
	c.cluster.Terminate(t)
}

func (c *ClusterV3) TakeClient(i int)                            { c.clients[i] = nil }
func (c *ClusterV3) Client(i int) *clientv3.Client               { return c.clients[i] }
func (c *ClusterV3) RandClient() *clientv3.Client                { return c.clients[rand.Intn(len(c.clients))] }
func (c *ClusterV3) NewClientV3(i int) (*clientv3.Client, error) { return NewClientV3(c.Members[i]) }

func (c *ClusterV3) ClusterClient() (*clientv3.Client, error) {
	var all []string
	for _, m := range c.Members {
		all = append(all, m.grpcURL)
	}
	return clientv3.New(clientv3.Config{Endpoints: all})
}

func (c *ClusterV3) GetLearnerMembers() (learners []*pb.Member, err error) {
	list, err := c.Client(0).MemberList(context.Background())
	for i := 0; err == nil && i < len(list.Members); i++ {
		if list.Members[i].IsLearner {
			learners = append(learners, list.Members[i])
		}
	}
	return learners, err
}

func (c *ClusterV3) AddAndLaunchLearnerMember(t testutil.TB) {
	m := c.newMember(t)
	m.joinWith = c.Members[0].relay.Addr().String()
	if isEtcd {
		if _, err := c.Client(0).MemberAddAsLearner(context.Background(), m.PeerURLs.StringSlice()); err != nil {
			t.Fatal(err)
		}
	}
	if err := m.Launch(); err != nil {
		t.Fatal(err)
	}
	m.WaitOK(t)
	waitUntil("the learner's address", func() bool { l, _ := c.GetLearnerMembers(); return len(l) > 0 && len(l[0].ClientURLs) > 0 })
}

func (c *ClusterV3) MustNewMember(t testutil.TB, _ *clientv3.MemberAddResponse) *member {
	t.Skip("shim: cannot start a member at a given address")
	return nil
}

func CloseClients(_ testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		if client != nil {
			client.Close()
		}
	}
}

func WaitClientV3(_ testutil.TB, kv clientv3.KV) {
	waitUntil("a read", func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_, err := kv.Get(ctx, "ready")
		return err == nil
	})
}

func clientsOf(t testutil.TB, members []*member, made *[]*clientv3.Client) func() *clientv3.Client {
	var lock sync.Mutex
	return func() *clientv3.Client {
		client, err := NewClientV3(members[rand.Intn(len(members))])
		if err != nil {
			t.Fatal(err)
		}
		lock.Lock()
		defer lock.Unlock()
		*made = append(*made, client)
		return client
	}
}

func MakeSingleNodeClients(t testutil.TB, c *ClusterV3, made *[]*clientv3.Client) func() *clientv3.Client {
	return clientsOf(t, c.Members[:1], made)
}

func MakeMultiNodeClients(t testutil.TB, c *ClusterV3, made *[]*clientv3.Client) func() *clientv3.Client {
	return clientsOf(t, c.Members, made)
}

func (m *member) URL() string { return m.grpcURL }

func clusterMustProgress(t testutil.TB, members []*member) {
	for _, m := range members {
		waitUntil("a write through "+m.Name, func() bool {
			return m.ask(func(ctx context.Context, api grpcAPI) error {
				_, err := api.KV.Put(ctx, &pb.PutRequest{Key: []byte("progress")})
				return err
			}) == nil
		})
	}
}
