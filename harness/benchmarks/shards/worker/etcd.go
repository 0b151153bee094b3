// The careful recipe on etcd: one lease for each process, one key for each shard, a watch, and rendezvous hashing.
// Unlike the usual recipe, which stops when its session ends, it counts a deadline from when it sent each renewal.

package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	ttl          = 6 * time.Second
	validity     = ttl * 99 / 100 // callboard also allows for clock rates that are 1% off
	prefix       = "/bench/"
	memberPrefix = prefix + "members/"
)

type session struct {
	client *etcd.Client
	lease  etcd.LeaseID
	name   string
	held   *belief
}

func holdThroughEtcd(leave context.Context, held *belief, name, endpoint string) {
	client, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	for leave.Err() == nil {
		log.Println("the session has ended:", (&session{client: client, name: name, held: held}).run(leave))
		time.Sleep(100 * time.Millisecond)
	}
}

func (s *session) run(leave context.Context) error {
	ctx, end := context.WithCancel(leave)
	defer end()
	sent := now()
	granting, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	lease, err := s.client.Grant(granting, int64(ttl.Seconds()))
	if err != nil {
		return err
	}
	s.lease = lease.ID
	s.held.change(func() { s.held.until = sent + validity })
	var renewing sync.WaitGroup
	renewing.Go(func() { s.renew(ctx, sent+validity); end() })
	defer func() { // stop the work first, and then give up all keys together
		end()
		renewing.Wait()
		s.held.change(func() { s.held.mask = 0 })
		revoking, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		s.client.Revoke(revoking, s.lease)
	}()
	joined, err := s.client.Put(ctx, memberPrefix+s.name, "", etcd.WithLease(s.lease))
	if err != nil {
		return err
	}
	changed := make(chan struct{}, 1)
	go func() {
		defer end()
		for range s.client.Watch(ctx, prefix, etcd.WithPrefix(), etcd.WithRev(joined.Header.Revision+1)) {
			select {
			case changed <- struct{}{}:
			default:
			}
		}
	}()
	for {
		if err := s.reconcile(ctx); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// renew extends the deadline until a renewal fails or is late.
func (s *session) renew(ctx context.Context, until time.Duration) {
	for {
		select {
		case <-time.After(ttl / 3):
		case <-ctx.Done():
			return
		}
		sent := now()
		renewal, cancel := context.WithTimeout(ctx, until-sent)
		_, err := s.client.KeepAliveOnce(renewal, s.lease)
		cancel()
		if err != nil || now() >= until {
			return
		}
		until = sent + validity
		s.held.change(func() { s.held.until = until })
	}
}

// reconcile releases the shards that belong elsewhere and claims the free ones that belong here, in one transaction.
func (s *session) reconcile(ctx context.Context) error {
	state, err := s.client.Get(ctx, prefix, etcd.WithPrefix())
	if err != nil {
		return err
	}
	var members []string
	holders := map[string]etcd.LeaseID{}
	for _, entry := range state.Kvs {
		holders[string(entry.Key)] = etcd.LeaseID(entry.Lease)
		if member, ok := strings.CutPrefix(string(entry.Key), memberPrefix); ok {
			members = append(members, member)
		}
	}
	if holders[memberPrefix+s.name] != s.lease {
		return errors.New("no longer a member")
	}
	var operations []etcd.Op
	var released uint64
	claims := map[int]int{} // from the index of an operation to its shard
	for shard := range shards {
		key := fmt.Sprintf("%sshards/%d", prefix, shard)
		switch wanted := chooseOwner(shard, members) == s.name; {
		case holders[key] == s.lease && !wanted:
			released |= 1 << shard
			mine := etcd.Compare(etcd.LeaseValue(key), "=", s.lease)
			operations = append(operations, etcd.OpTxn([]etcd.Cmp{mine}, []etcd.Op{etcd.OpDelete(key)}, nil))
		case holders[key] == 0 && wanted:
			claims[len(operations)] = shard
			free, claim := etcd.Compare(etcd.CreateRevision(key), "=", 0), etcd.OpPut(key, s.name, etcd.WithLease(s.lease))
			operations = append(operations, etcd.OpTxn([]etcd.Cmp{free}, []etcd.Op{claim}, nil))
		}
	}
	if len(operations) == 0 {
		return nil
	}
	s.held.change(func() { s.held.mask &^= released })
	done, err := s.client.Txn(ctx).Then(operations...).Commit()
	if err != nil {
		return err
	}
	s.held.change(func() {
		for index, shard := range claims {
			if done.Responses[index].GetResponseTxn().Succeeded {
				s.held.mask |= 1 << shard
			}
		}
	})
	return nil
}

func chooseOwner(shard int, members []string) (owner string) {
	var highest string
	for _, member := range members {
		if hash := sha256.Sum256(fmt.Appendf(nil, "%s/%d", member, shard)); string(hash[:]) > highest {
			owner, highest = member, string(hash[:])
		}
	}
	return owner
}
