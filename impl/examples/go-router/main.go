// Command go-router is an example router. It makes one actor call for each line of JSON on stdin.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"reflect"
	"regexp"
	"strings"
	"time"

	pb "callboard.example/go-router/gen/actorspb"
	"github.com/vmihailenco/msgpack/v5"
)

//go:generate sh generate.sh
func main() {
	cluster := flag.String("cluster", "", "comma-separated replica addresses")
	namespace := flag.String("namespace", "", "namespace of the actors")
	timeout := flag.Duration("timeout", 30*time.Second, "time limit of each call")
	if flag.Parse(); !regexp.MustCompile(`^([^,]+:\d+,)+$`).MatchString(*cluster + ",") {
		log.Fatalf("-cluster is %q: want HOST:PORT,HOST:PORT,...", *cluster)
	} else if *namespace == "" || *timeout <= 0 {
		log.Fatalf("-namespace is %q and -timeout is %v: want a name and a positive duration", *namespace, *timeout)
	}
	msgpack.Register(json.Number(""), encodeNumber, nil)
	router := &Router{namespace: *namespace, streams: map[uint64]*stream{}}
	go router.Watch(strings.Split(*cluster, ","))
	in, out := bufio.NewReader(os.Stdin), json.NewEncoder(os.Stdout)
	for line, _ := in.ReadString('\n'); line != ""; line, _ = in.ReadString('\n') {
		if answer, err := callLine(router, line, time.Now().Add(*timeout)); err != nil {
			out.Encode(map[string]string{"error": err.Error()})
		} else if err := out.Encode(answer); err != nil {
			out.Encode(map[string]string{"error": "the call ran, but: " + err.Error()})
		}
	}
}

// encodeNumber keeps JSON integers from becoming floats.
func encodeNumber(enc *msgpack.Encoder, v reflect.Value) error {
	if n, err := json.Number(v.String()).Int64(); err == nil {
		return enc.EncodeInt(n)
	} else if f, err := json.Number(v.String()).Float64(); err == nil && strings.ContainsAny(v.String(), ".eE") {
		return enc.EncodeFloat64(f)
	}
	return fmt.Errorf("arguments: the number %s is out of range", v)
}

func callLine(router *Router, line string, deadline time.Time) (*Answer, error) {
	call := struct {
		Type, ID, Method, Key string
		Arguments             map[string]any
	}{Arguments: map[string]any{}} // the host requires a map, even an empty one
	dec := json.NewDecoder(strings.NewReader(line))
	dec.UseNumber()
	dec.DisallowUnknownFields() // a misspelled "arguments" would run the method with its defaults
	if err := dec.Decode(&call); err != nil {
		return nil, fmt.Errorf("input %q: %w", line, err)
	} else if rest := strings.TrimSpace(line[dec.InputOffset():]); rest != "" {
		return nil, fmt.Errorf("input: %q follows the call", rest)
	} else if call.Type == "" || call.ID == "" || call.Method == "" {
		return nil, fmt.Errorf("type %q, id %q, method %q: none may be empty", call.Type, call.ID, call.Method)
	}
	if call.Key != "" {
		arguments := map[string]any{"-key": []any{call.Key, false}}
		maps.Copy(arguments, call.Arguments)
		call.Arguments = arguments
	}
	data, err := msgpack.Marshal(call.Arguments)
	if err != nil {
		return nil, err
	}
	req := &pb.InvokeRequest{ActorType: call.Type, ActorId: call.ID, Method: call.Method, Arguments: data}
	return router.Call(req, call.Key != "", deadline)
}
