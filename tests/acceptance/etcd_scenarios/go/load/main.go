// Generates load with etcd's client, and prints the outcomes of the calls as JSON.
//
//	load ENDPOINT stress PID...   pauses the other members, which have these PIDs, for an outage
//	load ENDPOINT WORKLOAD CALLS  keeps this many calls in flight
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
)

const (
	callTimeout = time.Minute
	measurement = 10 * time.Second
	// Longer than the timeouts that Hearth's HTTP API has for stalled and stale streams.
	stall, outage = 40 * time.Second, 20 * time.Second
)

var (
	background = context.Background()
	large      = []byte(strings.Repeat("x", 256<<10))
	seen       = map[string]map[string]int{}
	seenLock   sync.Mutex
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect[T comparable](expected, actual T) error {
	if expected != actual {
		return fmt.Errorf("expected %v, got %v", expected, actual)
	}
	return nil
}

// record counts the outcome of a call. A label begins with "refused" if the call should fail.
func record(label string, call func(context.Context) error) {
	deadline := time.Now().Add(callTimeout)
	ctx, cancel := context.WithDeadline(background, deadline)
	defer cancel()
	outcome := "ok"
	if err := call(ctx); time.Now().After(deadline) {
		outcome = "deadline"
	} else if err != nil {
		outcome = err.Error()
	}
	seenLock.Lock()
	defer seenLock.Unlock()
	if seen[label] == nil {
		seen[label] = map[string]int{}
	}
	seen[label][outcome]++
}

func parallel(count int, task func(int)) {
	var group sync.WaitGroup
	for i := 0; i < count; i++ {
		group.Add(1)
		go func(i int) { defer group.Done(); task(i) }(i)
	}
	group.Wait()
}

func burst(label string, count int, call func(context.Context, int) error) {
	parallel(count, func(i int) {
		record(label, func(ctx context.Context) error { return call(ctx, i) })
	})
}

type client struct {
	*etcd.Client
	// Unlike the client's own methods, this does not hide a failure by retrying.
	kv pb.KVClient
}

func connect() client {
	c := must(etcd.New(etcd.Config{Endpoints: os.Args[1:2], Logger: zap.NewNop()}))
	return client{c, pb.NewKVClient(c.ActiveConnection())}
}

func (c client) put(ctx context.Context, key string, value []byte) error {
	_, err := c.kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
	return err
}

func (c client) list(ctx context.Context, prefix string, count int, serializable bool) error {
	request := &pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: []byte(prefix + "\xff"), Serializable: serializable,
	}
	response, err := c.kv.Range(ctx, request, grpc.MaxCallRecvMsgSize(1<<30))
	return errors.Join(err, expect(count, len(response.GetKvs())))
}

// watch opens a stream that is neither resumed nor read in the background. The returned function
// reads `count` events, which must be in order, and closes the stream.
func (c client) watch(ctx context.Context, prefix string, count int) func(context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer time.AfterFunc(callTimeout, cancel).Stop()
	stream, err := pb.NewWatchClient(c.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(1<<30))
	if err == nil {
		// Recv reports a failure to send.
		stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(prefix + "\xff")},
		}})
		_, err = stream.Recv()
	}
	return func(ctx context.Context) error {
		context.AfterFunc(ctx, cancel)
		for revision := int64(0); err == nil && count > 0; {
			var response *pb.WatchResponse
			if response, err = stream.Recv(); response.GetCanceled() {
				return errors.New("cancelled: " + response.CancelReason)
			}
			for _, event := range response.GetEvents() {
				if event.Kv.ModRevision <= revision {
					return errors.New("an event is repeated or out of order")
				}
				revision, count = event.Kv.ModRevision, count-1
			}
		}
		return err
	}
}

func (c client) concurrentCalls() {
	events := c.watch(background, "small/", 1000)
	burst("put, then serializable read", 1000, func(ctx context.Context, i int) error {
		key := fmt.Sprintf("small/%04d", i)
		return errors.Join(c.put(ctx, key, nil), c.list(ctx, key, 1, true))
	})
	record("watch of concurrent puts", events)
	burst("contended transaction", 50, func(ctx context.Context, _ int) error {
		_, err := concurrency.NewSTM(c.Client, func(memory concurrency.STM) error {
			memory.Put("counter", memory.Get("counter")+"+")
			return nil
		}, concurrency.WithAbortContext(ctx))
		return err
	})
	record("each transaction applied once", func(ctx context.Context) error {
		return expect(50, len(must(c.Get(ctx, "counter")).Kvs[0].Value))
	})
	burst("lease grant and renewals", 2000, func(ctx context.Context, _ int) error {
		lease, err := c.Grant(ctx, 3600)
		for i := 0; i < 3 && err == nil; i++ {
			_, err = c.KeepAliveOnce(ctx, lease.ID)
		}
		return err
	})
	streams := make([]func(context.Context) error, 3000)
	parallel(len(streams), func(i int) { streams[i] = c.watch(background, "shared", 1) })
	record("put beside many streams", func(ctx context.Context) error {
		return c.put(ctx, "shared", nil)
	})
	burst("one of many streams", len(streams), func(ctx context.Context, i int) error {
		return streams[i](ctx)
	})
}

func (c client) stalledReader() {
	const keys = 120
	events := c.watch(background, "large/", keys)
	parallel(4, func(first int) {
		for i := first; i < keys; i += 4 {
			record("put beside a stalled watch", func(ctx context.Context) error {
				return c.put(ctx, fmt.Sprint("large/", i), large)
			})
		}
	})
	stalled := time.After(stall)
	burst("list of 30 MiB", 6, func(ctx context.Context, _ int) error {
		return c.list(ctx, "large/", keys, false)
	})
	<-stalled
	record("stalled watch", events)
}

func (c client) lossOfQuorum() {
	signalOthers := func(signal syscall.Signal) {
		for _, pid := range os.Args[3:] {
			must(0, syscall.Kill(must(strconv.Atoi(pid)), signal))
		}
	}
	before := c.watch(background, "outage", 1)
	withLeader := c.watch(etcd.WithRequireLeader(background), "outage", 1)
	signalOthers(syscall.SIGSTOP)
	time.Sleep(outage)
	record("refused: watch with hasleader", withLeader)
	record("refused: put with hasleader", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(etcd.WithRequireLeader(ctx), 2*time.Second)
		defer cancel()
		return c.put(ctx, "refused", nil)
	})
	record("status without a leader", func(ctx context.Context) error {
		status, err := pb.NewMaintenanceClient(c.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
		return errors.Join(err, expect(0, status.GetLeader()))
	})
	record("serializable read without a leader", func(ctx context.Context) error {
		return c.list(ctx, "counter", 1, true)
	})
	during := c.watch(background, "outage", 1)
	signalOthers(syscall.SIGCONT)
	// etcd can lose a proposal while a resumed leader is being replaced.
	time.Sleep(5 * time.Second)
	record("put after the outage", func(ctx context.Context) error {
		return errors.Join(c.put(ctx, "outage", nil), c.list(ctx, "refused", 0, false))
	})
	record("watch from before the outage", before)
	record("watch from during the outage", during)
}

func stress() any {
	c := connect()
	must(c.Get(background, "connect"))
	connected, disconnect := context.WithCancel(background)
	go func() {
		c.ActiveConnection().WaitForStateChange(background, connectivity.Ready)
		disconnect()
	}()
	c.concurrentCalls()
	c.stalledReader()
	c.lossOfQuorum()
	record("the connection stays open", func(context.Context) error { return connected.Err() })
	return seen
}

func overload(workload string, calls int) any {
	const listed = 8
	clients := []client{connect(), connect(), connect(), connect()}
	for i := 0; i < listed; i++ {
		must(0, clients[i%len(clients)].put(background, fmt.Sprint("listed/", i), large))
	}
	start := time.Now()
	parallel(calls, func(i int) {
		c, key := clients[i%len(clients)], fmt.Sprint("key/", i%100)
		call := map[string]func(context.Context) error{
			"small-puts": func(ctx context.Context) error { return c.put(ctx, key, large[:100]) },
			"large-puts": func(ctx context.Context) error { return c.put(ctx, key, large) },
			"lists":      func(ctx context.Context) error { return c.list(ctx, "listed/", listed, false) },
		}[workload]
		for time.Since(start) < measurement {
			record(workload, call)
		}
	})
	return map[string]any{"outcomes": seen[workload], "seconds": time.Since(start).Seconds()}
}

func main() {
	if output := json.NewEncoder(os.Stdout); os.Args[2] == "stress" {
		output.Encode(stress())
	} else {
		output.Encode(overload(os.Args[2], must(strconv.Atoi(os.Args[3]))))
	}
}
