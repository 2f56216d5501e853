// Register registers a service for as long as this process lives.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvorum-examples/internal/kvorum"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: register NAME ADDRESS")
	}
	name, address := os.Args[1], os.Args[2]
	client := kvorum.Connect()
	defer client.Close()

	kvorum.WithLeases(client, func(ctx context.Context, lease clientv3.LeaseID) error {
		attempt, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		if _, err := client.Put(attempt, "services/api/"+name, address, clientv3.WithLease(lease)); err != nil {
			return err
		}
		fmt.Println("registered", name)
		<-ctx.Done()
		return nil
	})
}
