// The go-redis client for test_cluster_clients.py. Arguments: a port and keys to set to their own names.
package main

import (
	"context"
	"log"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"127.0.0.1:" + os.Args[1]}})
	ctx, keys := context.Background(), os.Args[2:]
	for _, key := range keys {
		if err := client.Set(ctx, key, key, 0).Err(); err != nil {
			log.Fatal(err)
		}
		if value, err := client.Get(ctx, key).Result(); value != key {
			log.Fatal(value, err)
		}
	}
	counter := "{" + keys[0] + "}:count"
	if count, err := redis.NewScript("return redis.call('incr', KEYS[1])").Run(ctx, client, []string{counter}).Int(); count != 1 {
		log.Fatal(count, err)
	}
	transaction := client.TxPipeline()
	count := transaction.Incr(ctx, counter)
	if _, err := transaction.Exec(ctx); count.Val() != 2 {
		log.Fatal(count, err)
	}
}
