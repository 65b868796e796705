// go-redis for cluster.py: a port, and the keys that it sets to their names.
package main

import (
	"log"
	"os"

	redis "gopkg.in/redis.v5"
)

func main() {
	client, keys := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"127.0.0.1:" + os.Args[1]}}), os.Args[2:]
	for _, key := range keys {
		if err := client.Set(key, key, 0).Err(); err != nil {
			log.Fatal(err)
		}
		if value, err := client.Get(key).Result(); value != key {
			log.Fatal(value, err)
		}
	}
	counter := "{" + keys[0] + "}:count"
	if count, err := client.Eval("return redis.call('incr', KEYS[1])", []string{counter}).Result(); count != int64(1) {
		log.Fatal(count, err)
	}
}
