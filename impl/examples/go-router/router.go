package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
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
	pending     map[uint64]chan *pb.InvokeReply
	sent, limit uint64 // flow control; limit is 0 until the first HostMessage
	bytesMax    int    // the host's limit for arguments
	refusal     error  // why no more calls may be sent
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
	inDoubt := map[string]bool{} // the hosts that may have run a repeated attempt
	for answer, pause := new(Answer), 40*time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		waiter, err := r.send(proto.CloneOf(req), deadline, answer)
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
					inDoubt[answer.Host] = true
					retry = len(inDoubt) < 2 // the call may be what crashes them
				}
			case <-time.After(time.Until(deadline)):
				return nil, fmt.Errorf("UNKNOWN_OUTCOME: no reply from %s before the deadline", answer.Host)
			}
		}
		if !retry || time.Until(deadline) < pause+50*time.Millisecond {
			if len(inDoubt) > 0 {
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
func (r *Router) send(req *pb.InvokeRequest, deadline time.Time, answer *Answer) (chan *pb.InvokeReply, error) {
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
	s.sent, s.pending[req.Number] = req.Number, make(chan *pb.InvokeReply, 1)
	s.out <- &pb.CallerMessage{Calls: [][]byte{data}}
	*answer = Answer{Host: host.Name, Attempts: answer.Attempts + 1, Version: r.view.Version}
	return s.pending[req.Number], nil
}

// open starts a stream to host, and matches its replies to calls until it breaks.
func (r *Router) open(host *hostpb.HostEntry) *stream {
	ctx, cancel := context.WithCancel(context.Background())
	s := &stream{cancel: cancel, out: make(chan *pb.CallerMessage, 4), pending: map[uint64]chan *pb.InvokeReply{}}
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
				if reply := new(pb.InvokeReply); proto.Unmarshal(data, reply) == nil && s.pending[reply.Number] != nil {
					s.pending[reply.Number] <- reply
					delete(s.pending, reply.Number)
				}
			}
			r.mu.Unlock()
			if m.LastCall != nil {
				r.finish(s, *m.LastCall, pb.Failure_NOT_SERVED, fmt.Errorf("the host accepts no more calls"))
			}
		}
	}
	go func() {
		r.finish(s, 0, pb.Failure_UNKNOWN_OUTCOME, r.connect(host.Address, exchange)) // written calls may have run
		close(s.out)
	}()
	return s
}

// finish refuses further calls on s, and fails the open ones whose numbers are above last.
func (r *Router) finish(s *stream, last uint64, kind pb.Failure_Kind, cause error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s.refusal = cause
	for number, waiter := range s.pending {
		if number > last {
			waiter <- &pb.InvokeReply{Outcome: &pb.InvokeReply_Failure{Failure: &pb.Failure{Kind: kind, Text: cause.Error()}}}
			delete(s.pending, number)
		}
	}
}
