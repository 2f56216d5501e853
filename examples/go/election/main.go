// Election elects one leader among several processes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvorum-examples/internal/kvorum"
)

func main() {
	if len(os.Args) != 2 && len(os.Args) != 3 {
		log.Fatal("usage: election NAME [PREFIX]")
	}
	name, prefix := os.Args[1], "election/scheduler"
	if len(os.Args) == 3 {
		prefix = os.Args[2]
	}
	client := kvorum.Connect()
	defer client.Close()

	kvorum.WithLeases(client, func(ctx context.Context, lease clientv3.LeaseID) error {
		session, err := concurrency.NewSession(client, concurrency.WithLease(lease), concurrency.WithContext(ctx))
		if err != nil {
			return err
		}
		session.Orphan() // WithLeases renews and revokes the lease.

		// Campaign creates a key for this lease if it is absent, and waits until it is the oldest one. If
		// an earlier attempt succeeded without a response, it reads that key back.
		election := concurrency.NewElection(session, prefix)
		for ctx.Err() == nil {
			if err = election.Campaign(clientv3.WithRequireLeader(ctx), name); err == nil {
				break
			}
			log.Print(err)
			time.Sleep(500 * time.Millisecond)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}

		// Campaign does not notice if this candidate's own key was deleted while it waited.
		own, err := client.Get(ctx, election.Key())
		if err != nil || len(own.Kvs) == 0 {
			return err
		}

		leading := kvorum.WhileKeyExists(ctx, client, election.Key(), election.Rev())
		fmt.Printf("%s leads with token %d\n", name, election.Rev())
		// Replace this with your own work: stop when leading ends, and pass the token on.
		<-leading.Done()
		fmt.Printf("%s stepped down\n", name)
		return nil
	})
}
