// A sharded counter: callboard agent --shards 12 --advertise 127.0.0.1:7001 -- ./counter (see README.md).
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"regexp"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
)

const shards = 12

var (
	store    = cmp.Or(os.Getenv("STORE_ADDRESS"), "127.0.0.1:7100")
	validKey = regexp.MustCompile(`^[\w-]+$`)
	lease    = NewLease()
	ownerOf  = WatchOwners()
)

// add counts in memory, and writes the result to the store before it is acknowledged.
func add(grant *Grant, key string) (int64, error) {
	counter, ok := grant.State.Load(key)
	if !ok {
		stored, err := write(grant, key, 0)
		if err != nil {
			return 0, err
		}
		loaded := new(atomic.Int64)
		loaded.Store(stored)
		counter, _ = grant.State.LoadOrStore(key, loaded)
	}
	count := counter.(*atomic.Int64).Add(1)
	_, err := write(grant, key, count)
	return count, err
}

// write raises the stored count, and returns it. This process may freeze here, so the store checks the fence.
func write(grant *Grant, key string, count int64) (stored int64, err error) {
	url := fmt.Sprintf("http://%s/%s?fence=%s&count=%d", store, key, grant.Fence, count)
	request, err := http.NewRequest(http.MethodPut, url, nil)
	if err != nil {
		return 0, err
	}
	response, err := (&http.Client{Timeout: 5 * time.Second}).Do(request)
	if err == nil {
		err = decode(response, &stored)
	}
	return stored, err
}

// serveAdd adds one to a counter, or redirects to its owner.
func serveAdd(w http.ResponseWriter, r *http.Request) {
	key := r.PathValue("key")
	if !validKey.MatchString(key) {
		http.NotFound(w, r)
		return
	}
	shard := int(crc32.ChecksumIEEE([]byte(key)) % shards)
	grant, done := lease.Use(shard)
	defer done()
	if grant != nil {
		if count, err := add(grant, key); err != nil {
			http.Error(w, "the outcome is unknown: "+err.Error(), http.StatusServiceUnavailable)
		} else {
			json.NewEncoder(w).Encode(map[string]any{"count": count, "fence": grant.Fence, "pid": os.Getpid(), "shard": shard})
		}
	} else if owner := ownerOf(shard); owner != "" && owner != r.Host {
		http.Redirect(w, r, "http://"+owner+r.URL.Path, http.StatusTemporaryRedirect)
	} else {
		http.Error(w, "the shard is moving: try again", http.StatusMisdirectedRequest)
	}
}

// serveProbe is a request that works for hold_ms, for `make faults SERVICE=`.
func serveProbe(w http.ResponseWriter, r *http.Request) {
	shard, err := strconv.Atoi(r.PathValue("shard"))
	holdMs, _ := strconv.Atoi(r.FormValue("hold_ms"))
	if err != nil || holdMs > 9999 {
		http.NotFound(w, r)
		return
	}
	grant, done := lease.Use(shard)
	defer done()
	if grant != nil {
		time.Sleep(time.Duration(holdMs) * time.Millisecond)
		if grant.Valid() {
			fmt.Fprintln(w, grant.Fence)
			return
		}
	}
	http.Error(w, "not my shard", http.StatusMisdirectedRequest)
}

func main() {
	http.HandleFunc("POST /add/{key}", serveAdd)
	http.HandleFunc("GET /probe/{shard}", serveProbe)
	listener, err := net.Listen("tcp", net.JoinHostPort(cmp.Or(os.Getenv("LISTEN_HOST"), "127.0.0.1"), os.Getenv("PORT")))
	if err != nil {
		log.Fatal(err)
	}
	go func() { log.Fatal(http.Serve(listener, nil)) }()
	leave, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	lease.Run(leave)
}
