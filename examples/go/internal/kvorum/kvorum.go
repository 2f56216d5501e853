// Package kvorum holds what the examples share: the connection, and leases that renew themselves.
package kvorum

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const ttl = 5 * time.Second

// Connect returns a client for the nodes in ETCD_ENDPOINTS.
func Connect() *clientv3.Client {
	endpoints := cmp.Or(os.Getenv("ETCD_ENDPOINTS"), "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379")
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(endpoints, ","),
		// These pings are the watchdog. Without them, a watch stays on a frozen node for ever.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// A Job runs under a lease. Its context ends as soon as the lease may have expired.
type Job func(ctx context.Context, lease clientv3.LeaseID) error

// WithLeases calls job with a lease, and again with a new one whenever it ends, until SIGINT or SIGTERM.
func WithLeases(client *clientv3.Client, job Job) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() {
		stop() // A second signal ends the process at once.
		// A canceled Campaign resigns without a timeout. If no node responds, only closing the client ends it.
		time.Sleep(ttl)
		client.Close()
	})
	for ctx.Err() == nil {
		if err := withLease(ctx, client, job); err != nil && ctx.Err() == nil {
			log.Print(err)
			time.Sleep(500 * time.Millisecond)
		}
	}
}

// WhileKeyExists returns a context that also ends when the key that was created at this revision is deleted.
func WhileKeyExists(ctx context.Context, client *clientv3.Client, key string, revision int64) context.Context {
	ctx, lose := context.WithCancel(ctx)
	check := func(watches bool) {
		defer lose()
		for ; ctx.Err() == nil; time.Sleep(time.Second) {
			attempt, cancel := context.WithTimeout(ctx, time.Second)
			own, err := client.Get(attempt, key)
			cancel()
			if err != nil {
				continue // An error is no loss: the renewals decide how long to go on without the cluster.
			}
			if len(own.Kvs) == 0 || own.Kvs[0].CreateRevision != revision {
				return
			}
			if watches {
				next := clientv3.WithRev(own.Header.Revision + 1)
				for response := range client.Watch(ctx, key, next, clientv3.WithFilterPut()) {
					if len(response.Events) > 0 {
						return
					}
				}
			}
		}
	}
	// The watch is prompt, and the reads go on while it is stuck on a frozen node.
	go check(true)
	go check(false)
	return ctx
}

func withLease(ctx context.Context, client *clientv3.Client, job Job) error {
	ctx, lose := context.WithCancel(ctx)
	defer lose()
	expiry := time.AfterFunc(ttl, lose)
	defer expiry.Stop()
	lease, err := client.Grant(ctx, int64(ttl.Seconds()))
	if err != nil {
		return err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		client.Revoke(ctx, lease.ID) // If this fails, the lease expires, or already has.
	}()

	// The library's KeepAlive counts the TTL from the response, and so reports a loss too late. The
	// cluster restarts the TTL after the request was sent, however late its response arrives.
	go func() {
		for time.Sleep(time.Second); ctx.Err() == nil; time.Sleep(time.Second) {
			sent := time.Now()
			attempt, cancel := context.WithTimeout(ctx, time.Second)
			_, err := client.KeepAliveOnce(attempt, lease.ID)
			cancel()
			if err == nil {
				expiry.Reset(ttl - time.Since(sent))
			} else if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				lose()
			}
		}
	}()
	return job(ctx, lease.ID)
}
