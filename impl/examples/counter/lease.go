// A client of `callboard agent`. It needs only the standard library: copy it into your service.

package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

var agent = cmp.Or(os.Getenv("CALLBOARD_AGENT"), "http://127.0.0.1:50015")

// A Grant is one shard under one fence. A new fence starts with an empty State, because another owner may have written.
type Grant struct {
	Fence string
	State sync.Map
	until atomic.Pointer[time.Time]
}

// Valid checks the deadline on both clocks, because the monotonic one stops while the machine is suspended.
func (g *Grant) Valid() bool {
	now, until := time.Now(), *g.until.Load()
	return now.Before(until) && now.Round(0).Before(until.Round(0))
}

// A Lease holds the shards that this process may serve. Call Run once, and Use in each request.
type Lease struct {
	mutex   sync.Mutex
	grants  map[int]*Grant
	serving map[int]string
	running map[int]int
}

func NewLease() *Lease { return &Lease{grants: map[int]*Grant{}, running: map[int]int{}} }

// Use returns the shard's grant, or nil if it must be refused. A handoff waits for done, until the deadline.
func (l *Lease) Use(shard int) (grant *Grant, done func()) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.serving[shard] == "" || !l.grants[shard].Valid() {
		return nil, func() {}
	}
	l.running[shard]++
	return l.grants[shard], func() {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		l.running[shard]--
	}
}

// Run polls the agent. After leave is done, it returns when the shards have moved or their deadline has passed.
func (l *Lease) Run(leave context.Context) {
	for token := ""; ; {
		var reply struct {
			Token   string
			Shards  map[int]string
			ValidMs time.Duration `json:"valid_ms"`
			Left    bool
		}
		holding, valid := l.holding()
		poll := map[string]any{"token": token, "holding": holding, "leaving": leave.Err() != nil}
		sent := time.Now() // before sending, so that a late reply cannot extend the lease
		if call("/v1/lease", 5*time.Second, poll, &reply) {
			token = reply.Token
			l.adopt(reply.Shards, sent.Add(reply.ValidMs*time.Millisecond))
			if reply.Left {
				return
			}
		} else if leave.Err() != nil && !valid { // after an error, change nothing: the deadline does the rest
			return
		}
	}
}

func (l *Lease) holding() (shards []int, valid bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	shards = []int{}
	for shard, grant := range l.grants {
		if l.serving[shard] != "" || l.running[shard] > 0 {
			shards, valid = append(shards, shard), valid || grant.Valid()
		}
	}
	return shards, valid
}

func (l *Lease) adopt(fences map[int]string, until time.Time) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.serving = fences
	for shard, fence := range fences {
		if l.grants[shard] == nil || l.grants[shard].Fence != fence {
			l.grants[shard] = &Grant{Fence: fence}
		}
		l.grants[shard].until.Store(&until)
	}
}

// WatchOwners returns a function that gives the address of a shard's owner, or "". It is for routers, and may be out
// of date, so an owner must check its lease.
func WatchOwners() func(shard int) string {
	type table struct {
		Version string
		Owners  []struct{ Address string }
	}
	var latest atomic.Pointer[table]
	latest.Store(&table{})
	go func() {
		for {
			if next := new(table); call("/v1/owners?after="+latest.Load().Version, time.Minute, nil, next) {
				latest.Store(next)
			}
		}
	}()
	return func(shard int) string {
		if owners := latest.Load().Owners; shard < len(owners) {
			return owners[shard].Address
		}
		return ""
	}
}

// call decodes the agent's reply. After an error, it logs the error, waits briefly, and returns false.
func call(path string, timeout time.Duration, body, reply any) bool {
	client := http.Client{Timeout: timeout}
	var response *http.Response
	var err error
	if body == nil {
		response, err = client.Get(agent + path)
	} else {
		content, _ := json.Marshal(body)
		response, err = client.Post(agent+path, "application/json", bytes.NewReader(content))
	}
	if err == nil {
		err = decode(response, reply)
	}
	if err != nil {
		log.Println("callboard agent:", err)
		time.Sleep(250 * time.Millisecond)
	}
	return err == nil
}

// decode reads a JSON response. For any status but 200, the body is the error.
func decode(response *http.Response, reply any) error {
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return errors.New(string(content))
	}
	return json.Unmarshal(content, reply)
}
