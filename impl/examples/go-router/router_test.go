package main

import (
	"io"
	"log"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "callboard.example/go-router/gen/actorspb"
	"callboard.example/go-router/gen/hostpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// fakeHost answers its first call with first, or ends the stream if that is nil. Later calls succeed.
type fakeHost struct {
	pb.UnimplementedActorsServer
	first *pb.HostMessage
	calls atomic.Int32
}

func replyWith(reply *pb.InvokeReply) *pb.HostMessage {
	data, _ := proto.Marshal(reply)
	return &pb.HostMessage{Replies: [][]byte{data}}
}

func result(number uint64, data ...byte) *pb.HostMessage {
	return replyWith(&pb.InvokeReply{Number: number, Outcome: &pb.InvokeReply_Result{Result: data}})
}

func failure(kind pb.Failure_Kind) *pb.HostMessage {
	return replyWith(&pb.InvokeReply{Number: 1, Outcome: &pb.InvokeReply_Failure{Failure: &pb.Failure{Kind: kind}}})
}

func (h *fakeHost) Exchange(rpc pb.Actors_ExchangeServer) error {
	for read := uint64(0); ; read++ {
		if _, err := rpc.Recv(); err != nil {
			return err
		}
		m := result(read, 1) // the router sends one call in each message
		if read == 0 {
			m = &pb.HostMessage{PayloadBytesMax: 1 << 20}
		} else if h.calls.Add(1) == 1 {
			if m = h.first; m == nil {
				return nil
			}
		}
		m.MessagesRead = read
		rpc.Send(m)
	}
}

func TestRetriesOnlyCallsThatDidNotRun(t *testing.T) {
	log.SetOutput(io.Discard) // every case ends with a broken connection
	for name, c := range map[string]struct {
		first *pb.HostMessage
		calls int32
		err   string // empty: the call succeeds
	}{
		"not owner":          {failure(pb.Failure_NOT_OWNER), 2, ""},
		"not served":         {failure(pb.Failure_NOT_SERVED), 2, ""},
		"above last_call":    {&pb.HostMessage{LastCall: proto.Uint64(0)}, 2, ""},
		"broken stream":      {nil, 1, "UNKNOWN_OUTCOME"},
		"unknown outcome":    {failure(pb.Failure_UNKNOWN_OUTCOME), 1, "UNKNOWN_OUTCOME"},
		"unknown kind":       {failure(99), 1, "99"},
		"actor failed":       {failure(pb.Failure_ACTOR_FAILED), 1, "ACTOR_FAILED"},
		"undecodable result": {result(1, 0x81, 1, 2), 1, "the call ran"}, // a map with an integer key
	} {
		t.Run(name, func(t *testing.T) {
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			host, server := &fakeHost{first: c.first}, grpc.NewServer()
			pb.RegisterActorsServer(server, host)
			go server.Serve(listener)
			defer server.Stop()
			hosts := map[uint64]*hostpb.HostEntry{1: {Incarnation: 1, Address: listener.Addr().String()}}
			view := &View{1, 4, hosts, map[string][]uint64{"Counter": slices.Repeat([]uint64{1}, 32)}}
			router := &Router{view: view, streams: map[uint64]*stream{}}
			_, err = router.Call(&pb.InvokeRequest{ActorType: "Counter", ActorId: "a"}, time.Now().Add(time.Minute))
			if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) {
				t.Errorf("got error %v, want %q", err, c.err)
			}
			if calls := host.calls.Load(); calls != c.calls {
				t.Errorf("the host received %d calls, want %d", calls, c.calls)
			}
		})
	}
}

func TestMalformedLinesMakeNoCall(t *testing.T) {
	for line, want := range map[string]string{
		`{"type": "T", "id": "a", "method": "m", "args": {}}`: "args",
		`{"type": "T", "id": "a", "method": "m"} {}`:          "follows",
		`{"type": "T", "method": "m"}`:                        "empty",
	} {
		if _, err := callLine(nil, line, time.Now()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", line, err, want)
		}
	}
}
