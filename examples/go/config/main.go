// Config follows the configuration under a prefix.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvorum-examples/internal/kvorum"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: config PREFIX")
	}
	client := kvorum.Connect()
	for {
		// The library resumes a watch on another node by itself. If it cannot, as after a compaction,
		// list the keys again.
		log.Print(follow(client, os.Args[1]))
		time.Sleep(500 * time.Millisecond)
	}
}

func follow(client *clientv3.Client, prefix string) error {
	// Without WithRequireLeader, a node that is cut off from the others keeps the watch open and silent.
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()

	listCtx, cancelList := context.WithTimeout(ctx, 5*time.Second)
	defer cancelList()
	list, err := client.Get(listCtx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	config := map[string]string{}
	for _, kv := range list.Kvs {
		config[strings.TrimPrefix(string(kv.Key), prefix)] = string(kv.Value)
	}
	apply(config)

	for response := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(list.Header.Revision+1)) {
		if err := response.Err(); err != nil {
			return err
		}
		for i, event := range response.Events {
			key := strings.TrimPrefix(string(event.Kv.Key), prefix)
			if event.Type == clientv3.EventTypePut {
				config[key] = string(event.Kv.Value)
			} else {
				delete(config, key)
			}
			// Once per revision, so that a transaction takes effect as a whole.
			if i+1 == len(response.Events) || response.Events[i+1].Kv.ModRevision != event.Kv.ModRevision {
				apply(config)
			}
		}
	}
	return errors.New("the watch ended")
}

// Replace apply with your own code.
func apply(config map[string]string) {
	var line strings.Builder
	encoder := json.NewEncoder(&line)
	encoder.SetEscapeHTML(false)
	encoder.Encode(config)
	fmt.Print("config: ", line.String())
}
