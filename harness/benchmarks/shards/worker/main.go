// The benchmark's worker, which holds 64 shards through callboard or through etcd:
//
//	callboard agent --shards 64 --advertise ADDRESS -- worker agent
//	worker etcd NAME ENDPOINT
//
// It does no work. It prints "serve NOW SHARDS UNTIL" whenever its shards or its deadline change. SHARDS is a bit mask,
// and the times are nanoseconds of CLOCK_MONOTONIC.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const shards = 64

// A belief is what the worker would serve, and until when.
type belief struct {
	sync.Mutex
	mask  uint64
	until time.Duration
}

func (b *belief) change(apply func()) {
	b.Lock()
	defer b.Unlock()
	apply()
	fmt.Printf("serve %d %d %d\n", now(), b.mask, b.until)
}

func now() time.Duration {
	var reading unix.Timespec
	unix.ClockGettime(unix.CLOCK_MONOTONIC, &reading)
	return time.Duration(reading.Nano())
}

func main() {
	leave, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if os.Args[1] == "etcd" {
		holdThroughEtcd(leave, &belief{}, os.Args[2], os.Args[3])
	} else {
		holdThroughAgent(leave, &belief{})
	}
}
