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

// fakeHost answers its first call with first, or ends the stream if that is nil. Later calls get the result later.
type fakeHost struct {
	pb.UnimplementedActorsServer
	first *pb.HostMessage
	later []byte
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

// afterLoss precedes m with a notice that nested calls have lost these incarnations.
func afterLoss(m *pb.HostMessage, lost ...uint64) *pb.HostMessage {
	notice := &pb.InvokeReply_LostHosts{LostHosts: &pb.LostHosts{Incarnations: lost}}
	m.Replies = append(replyWith(&pb.InvokeReply{Number: 1, Outcome: notice}).Replies, m.Replies...)
	return m
}

func (h *fakeHost) Exchange(rpc pb.Actors_ExchangeServer) error {
	for read := uint64(0); ; read++ {
		if _, err := rpc.Recv(); err != nil {
			return err
		}
		m := result(read, h.later...) // the router sends one call in each message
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

// checkCall makes one call, and expects an error that contains want, or success if that is empty.
func checkCall(t *testing.T, host *fakeHost, hasKey bool, calls int32, want string) {
	log.SetOutput(io.Discard) // every case ends with a broken connection
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterActorsServer(server, host)
	go server.Serve(listener)
	defer server.Stop()
	hosts := map[uint64]*hostpb.HostEntry{1: {Incarnation: 1, Address: listener.Addr().String()}}
	view := &View{1, 4, hosts, map[string][]uint64{"Counter": slices.Repeat([]uint64{1}, 32)}}
	router := &Router{view: view, streams: map[uint64]*stream{}}
	_, err = router.Call(&pb.InvokeRequest{ActorType: "Counter", ActorId: "a"}, hasKey, time.Now().Add(time.Minute))
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
	if got := host.calls.Load(); got != calls {
		t.Errorf("the host received %d calls, want %d", got, calls)
	}
}

type callCase struct {
	first *pb.HostMessage
	calls int32
	err   string
}

func TestRepeatsCallsWithKeysUntilAnAnswer(t *testing.T) {
	for name, c := range map[string]callCase{
		"broken stream":   {nil, 2, ""},
		"unknown outcome": {failure(pb.Failure_UNKNOWN_OUTCOME), 2, ""},
		"one host lost":   {afterLoss(failure(pb.Failure_UNKNOWN_OUTCOME), 7), 2, ""},
		"two hosts lost":  {afterLoss(failure(pb.Failure_UNKNOWN_OUTCOME), 7, 8), 1, "UNKNOWN_OUTCOME"},
		"key rejected":    {failure(pb.Failure_BAD_CALL), 1, "BAD_CALL"},
		"key reused":      {result(1, 0x92, 2, 0xc4, 0), 1, "other arguments"},
		"unknown answer":  {result(1, 0x92, 3, 0xc4, 0), 1, "UNKNOWN_OUTCOME"},
		"own exception":   {result(1, 0x92, 1, 0xc4, 2, 0x08, byte(pb.Failure_ACTOR_FAILED)), 1, "ACTOR_FAILED"},
	} {
		t.Run(name, func(t *testing.T) {
			checkCall(t, &fakeHost{first: c.first, later: []byte{0x92, 0, 0xc4, 1, 1}}, true, c.calls, c.err)
		})
	}
}

func TestRetriesOnlyCallsThatDidNotRun(t *testing.T) {
	for name, c := range map[string]callCase{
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
			checkCall(t, &fakeHost{first: c.first, later: []byte{1}}, false, c.calls, c.err)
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
