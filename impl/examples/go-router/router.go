package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "callboard.example/go-router/gen/actorspb"
	"callboard.example/go-router/gen/hostpb"
	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Router calls the actors of one namespace while Watch runs. It is safe for concurrent use.
type Router struct {
	namespace string
	logged    sync.Map   // connection failures, so that each is logged once
	mu        sync.Mutex // guards the fields below, and all streams
	view      *View
	cluster   string
	streams   map[uint64]*stream // by incarnation
}

// Answer is the result of a call, and how it was routed.
type Answer struct {
	Result   any    `json:"result"`
	Host     string `json:"host"`
	Attempts int    `json:"attempts"`
	Version  uint64 `json:"version"`
}

// stream is one Actors.Exchange stream. Each of its messages carries one call.
type stream struct {
	cancel      context.CancelFunc
	out         chan *pb.CallerMessage // holds a whole window, so that a stalled host blocks no caller
	pending     map[uint64]attempt
	sent, limit uint64 // flow control; limit is 0 until the first HostMessage
	bytesMax    int    // the host's limit for arguments
	refusal     error  // why no more calls may be sent
}

// attempt is a request that awaits its reply.
type attempt struct {
	reply chan *pb.InvokeReply
	lost  map[uint64]bool // the incarnations that the call and its nested calls have lost, in all attempts
}

// connect runs one stream on its own connection, so that gRPC's backoff does not delay the next.
func (r *Router) connect(address string, run func(*grpc.ClientConn) error) error {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	if err == nil {
		defer conn.Close()
		err = run(conn)
	}
	if _, seen := r.logged.LoadOrStore(fmt.Sprint(address, status.Code(err)), true); !seen {
		log.Printf("connection to %s: %v", address, err)
	}
	return err
}

// Watch keeps the view current for the life of the process, dialing the replicas in turn.
func (r *Router) Watch(replicas []string) {
	for i, backoff := 0, 100*time.Millisecond; ; i, backoff = i+1, min(2*backoff, 2*time.Second) {
		r.connect(replicas[i%len(replicas)], func(conn *grpc.ClientConn) error {
			ctx, cancel := context.WithCancelCause(context.Background())
			silence := time.AfterFunc(3*time.Second, func() { cancel(fmt.Errorf("the replica is silent")) })
			req := &hostpb.WatchRequest{Namespace: r.namespace, ProtocolVersion: 2, ClusterId: r.cluster}
			if r.view != nil { // only this goroutine writes view and cluster
				req.HaveVersion, req.HaveDigest = r.view.Version, r.view.Digest()
			}
			rpc, err := hostpb.NewPlacementClient(conn).Watch(ctx, req)
			for u := new(hostpb.WatchUpdate); err == nil; {
				if u, err = rpc.Recv(); err == nil {
					if err = r.update(u); err == nil && u.LeaderKnown {
						silence.Reset(time.Duration(u.SilenceMs) * time.Millisecond)
						backoff = 50 * time.Millisecond
					}
				}
			}
			return cmp.Or(context.Cause(ctx), err)
		})
		time.Sleep(max(50*time.Millisecond, rand.N(backoff)))
	}
}

// update handles one WatchUpdate. An error means that the router must switch replicas.
func (r *Router) update(u *hostpb.WatchUpdate) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cluster = cmp.Or(r.cluster, u.ClusterId); u.ClusterId != r.cluster {
		return fmt.Errorf("the replica belongs to cluster %q, not %q", u.ClusterId, r.cluster)
	}
	if u.Table != nil {
		next, err := r.view.Apply(u.Table)
		if err != nil {
			return err
		}
		r.view = next
		for incarnation, s := range r.streams {
			if next.Hosts[incarnation] == nil { // its open calls may still finish
				delete(r.streams, incarnation)
				time.AfterFunc(time.Duration(u.LeaveMs)*time.Millisecond, s.cancel)
			}
		}
	}
	if !u.LeaderKnown && u.Policy != "" { // without a policy, a status follows and gives the cause
		return fmt.Errorf("the replica knows no leader")
	}
	return nil
}

// Call lets req take effect at most once. It retries attempts that certainly did not run. If the arguments have an
// idempotency key, it also repeats those of unknown outcome.
func (r *Router) Call(req *pb.InvokeRequest, hasKey bool, deadline time.Time) (*Answer, error) {
	inDoubt, lost := false, map[uint64]bool{}
	for answer, pause := new(Answer), 40*time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		next := proto.CloneOf(req)
		if hasKey {
			next.LostHosts = &pb.LostHosts{Incarnations: slices.Collect(maps.Keys(lost))}
		}
		waiter, err := r.send(next, deadline, answer, lost)
		retry := status.Code(err) != codes.InvalidArgument && status.Code(err) != codes.PermissionDenied
		if err == nil {
			select {
			case reply := <-waiter:
				f := reply.GetFailure()
				if f == nil {
					result := reply.GetResult()
					if hasKey {
						if result, err = openAnswer(result); err != nil {
							return nil, err
						}
					}
					if err := msgpack.Unmarshal(result, &answer.Result); err != nil {
						return nil, fmt.Errorf("the call ran, but: %w", err)
					}
					return answer, nil
				}
				err = fmt.Errorf("%v: %s", f.Kind, f.Text)
				retry = f.Kind == pb.Failure_NOT_OWNER || f.Kind == pb.Failure_NOT_SERVED
				if hasKey && f.Kind == pb.Failure_UNKNOWN_OUTCOME {
					inDoubt, retry = true, len(lost) < 2 // the call may be what crashes them
				}
			case <-time.After(time.Until(deadline)):
				return nil, fmt.Errorf("UNKNOWN_OUTCOME: no reply from %s before the deadline", answer.Host)
			}
		}
		if !retry || time.Until(deadline) < pause+50*time.Millisecond {
			if inDoubt {
				err = fmt.Errorf("UNKNOWN_OUTCOME: an attempt may have run, and the last one failed with %w", err)
			}
			return nil, err
		}
		time.Sleep(pause/2 + rand.N(pause/2))
	}
}

// openAnswer returns the encoded result in the answer to a call with a key, or else its error.
func openAnswer(data []byte) ([]byte, error) {
	var answer struct {
		Kind    uint64
		Payload []byte
	}
	err, f := msgpack.Unmarshal(data, &answer), new(pb.Failure)
	switch {
	case err == nil && answer.Kind == 0:
		return answer.Payload, nil
	case err == nil && answer.Kind == 1 && proto.Unmarshal(answer.Payload, f) == nil:
		return nil, fmt.Errorf("%v: %s", f.Kind, f.Text)
	case err == nil && answer.Kind == 2:
		return nil, fmt.Errorf("the key was used with another method or other arguments")
	}
	return nil, fmt.Errorf("UNKNOWN_OUTCOME: the answer has an unknown format")
}

// send writes req to the actor's owner without blocking. An error means that req was never written.
func (r *Router) send(req *pb.InvokeRequest, deadline time.Time, answer *Answer, lost map[uint64]bool) (chan *pb.InvokeReply, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	host := r.view.Owner(req.ActorType, req.ActorId)
	if r.view == nil {
		return nil, fmt.Errorf("no replica has sent a table for namespace %q", r.namespace)
	} else if host == nil {
		return nil, fmt.Errorf("no host serves %s/%s", req.ActorType, req.ActorId)
	}
	if r.streams[host.Incarnation] == nil {
		r.streams[host.Incarnation] = r.open(host)
	}
	s := r.streams[host.Incarnation]
	if s.refusal != nil {
		delete(r.streams, host.Incarnation) // the next attempt opens a new stream
		return nil, s.refusal
	} else if s.sent >= s.limit {
		return nil, fmt.Errorf("host %s is not ready for more calls", host.Name)
	} else if len(req.Arguments) > s.bytesMax { // an oversized message would break the stream for all calls
		return nil, status.Errorf(codes.InvalidArgument, "arguments: %d bytes exceed %d", len(req.Arguments), s.bytesMax)
	}
	req.Number, req.TimeoutMs = s.sent+1, uint32(min(max(time.Until(deadline).Milliseconds(), 1), 1<<32-1))
	data, err := proto.Marshal(req)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	s.sent, s.pending[req.Number] = req.Number, attempt{make(chan *pb.InvokeReply, 1), lost}
	s.out <- &pb.CallerMessage{Calls: [][]byte{data}}
	*answer = Answer{Host: host.Name, Attempts: answer.Attempts + 1, Version: r.view.Version}
	return s.pending[req.Number].reply, nil
}

// open starts a stream to host, and matches its replies to calls until it breaks.
func (r *Router) open(host *hostpb.HostEntry) *stream {
	ctx, cancel := context.WithCancel(context.Background())
	s := &stream{cancel: cancel, out: make(chan *pb.CallerMessage, 4), pending: map[uint64]attempt{}}
	s.out <- &pb.CallerMessage{ClusterId: r.cluster, Namespace: r.namespace, Host: host.Name, PayloadBytesMax: 1 << 20}
	exchange := func(conn *grpc.ClientConn) error {
		rpc, err := pb.NewActorsClient(conn).Exchange(ctx)
		if err != nil {
			return err
		}
		go func() {
			for m := range s.out {
				rpc.Send(m) // Recv reports the cause of a failure
			}
		}()
		for {
			m, err := rpc.Recv()
			if err != nil {
				return err
			}
			r.mu.Lock()
			s.limit, s.bytesMax = m.MessagesRead+4, cmp.Or(s.bytesMax, int(m.PayloadBytesMax))
			for _, data := range m.Replies {
				if reply := new(pb.InvokeReply); proto.Unmarshal(data, reply) == nil {
					s.receive(reply)
				}
			}
			r.mu.Unlock()
			if m.LastCall != nil {
				r.finish(s, *m.LastCall, 0, fmt.Errorf("the host accepts no more calls"))
			}
		}
	}
	go func() {
		r.finish(s, 0, host.Incarnation, r.connect(host.Address, exchange))
		close(s.out)
	}()
	return s
}

// receive passes a reply to its call. A notice of lost hosts leaves the call open.
func (s *stream) receive(reply *pb.InvokeReply) {
	call, isOpen := s.pending[reply.Number]
	if !isOpen {
		return
	}
	if notice := reply.GetLostHosts(); notice != nil {
		for _, incarnation := range notice.Incarnations {
			call.lost[incarnation] = true
		}
		return
	}
	call.reply <- reply
	delete(s.pending, reply.Number)
}

// finish refuses further calls on s, and fails the open ones whose numbers are above last. They did not run, unless
// the stream has broken. In that case, lost is the incarnation of its host, and otherwise 0.
func (r *Router) finish(s *stream, last, lost uint64, cause error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s.refusal = cause
	for number, call := range s.pending {
		if number > last {
			failure := &pb.Failure{Kind: pb.Failure_NOT_SERVED, Text: cause.Error()}
			if lost != 0 {
				failure.Kind, call.lost[lost] = pb.Failure_UNKNOWN_OUTCOME, true
			}
			call.reply <- &pb.InvokeReply{Outcome: &pb.InvokeReply_Failure{Failure: failure}}
			delete(s.pending, number)
		}
	}
}
