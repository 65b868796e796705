// Command fasthttp is a baseline for the REST benchmarks. It implements kvd's GET /v1/keys/{key} on fasthttp, the
// HTTP library that Fiber uses. It serves the same headers and values as kvd from a map with 256 locked shards, and
// has no deletes, batches or conditions. Fiber adds routing and middleware, so these results are an upper bound for
// Fiber's performance.
package main

import (
	"bytes"
	"flag"
	"fmt"
	"hash/maphash"
	"log"
	"net"
	"net/url"
	"sync"

	"github.com/valyala/fasthttp"
)

const shards = 256

type record struct {
	value, etag, revision []byte
}

type shard struct {
	sync.RWMutex
	records map[string]*record
}

type store struct {
	seed   maphash.Seed
	shards [shards]shard
}

// fill stores the same data as the driver stores in kvd: keys numbered from 0, and values that start with that number.
func fill(keys, valueBytes int) *store {
	s := &store{seed: maphash.MakeSeed()}
	for i := range s.shards {
		s.shards[i].records = make(map[string]*record)
	}
	for i := 0; i < keys; i++ {
		key := fmt.Sprintf("key:%012d", i)
		revision := fmt.Sprint(i + 1)
		s.shardOf([]byte(key)).records[key] = &record{
			value:    append([]byte(key[6:]), bytes.Repeat([]byte{'v'}, valueBytes-10)...),
			etag:     []byte(`"e1b2c3d4-` + revision + `"`),
			revision: []byte(revision),
		}
	}
	return s
}

func (s *store) shardOf(key []byte) *shard {
	return &s.shards[maphash.Bytes(s.seed, key)%shards]
}

func (s *store) get(key []byte) *record {
	shard := s.shardOf(key)
	shard.RLock()
	defer shard.RUnlock()
	return shard.records[string(key)]
}

var (
	route       = []byte("/v1/keys/")
	contentType = []byte("application/octet-stream")
	// The header names are already canonical, so fasthttp need not normalize them for each response.
	etag     = []byte("Etag")
	revision = []byte("Kvd-Revision")
	fixed    = [][2][]byte{
		{[]byte("Accept-Ranges"), []byte("bytes")},
		{[]byte("X-Content-Type-Options"), []byte("nosniff")},
		{[]byte("Content-Security-Policy"), []byte("default-src 'none'; sandbox")},
		{[]byte("Cross-Origin-Resource-Policy"), []byte("same-origin")},
		{[]byte("Cache-Control"), []byte("no-cache")},
	}
)

func (s *store) handle(ctx *fasthttp.RequestCtx) {
	// Use the raw path. fasthttp's normalized path merges `//` and resolves `..`, but keys can contain both.
	path := ctx.Request.Header.RequestURI()
	if !ctx.IsGet() || !bytes.HasPrefix(path, route) {
		ctx.Error("only GET "+string(route), fasthttp.StatusNotFound)
		return
	}
	key := path[len(route):]
	if bytes.IndexByte(key, '%') >= 0 {
		decoded, err := url.PathUnescape(string(key))
		if err != nil {
			ctx.Error(err.Error(), fasthttp.StatusBadRequest)
			return
		}
		key = []byte(decoded)
	}
	record := s.get(key)
	if record == nil {
		ctx.Error("no such key", fasthttp.StatusNotFound)
		return
	}
	header := &ctx.Response.Header
	header.SetContentTypeBytes(contentType)
	header.SetCanonical(etag, record.etag)
	header.SetCanonical(revision, record.revision)
	for _, pair := range fixed {
		header.SetCanonical(pair[0], pair[1])
	}
	ctx.Response.SetBodyRaw(record.value)
}

func main() {
	keys := flag.Int("keys", 10_000, "number of keys")
	valueBytes := flag.Int("value-bytes", 64, "length of each value, at least 10")
	flag.Parse()

	store := fill(*keys, *valueBytes)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("{\"listen\":[\"%s\"]}\n", listener.Addr())
	server := &fasthttp.Server{Handler: store.handle, NoDefaultServerHeader: true}
	log.Fatal(server.Serve(listener))
}
