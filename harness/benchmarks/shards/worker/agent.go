package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log"
	"maps"
	"net/http"
	"os"
	"slices"
	"time"
)

type reply struct {
	Token   string
	Shards  map[int]string
	ValidMs time.Duration `json:"valid_ms"`
}

// holdThroughAgent polls until SIGTERM, which the agent sends only after it has handed off the shards.
func holdThroughAgent(leave context.Context, held *belief) {
	for last := (reply{}); leave.Err() == nil; {
		sent := now()
		next, err := poll(leave, last)
		if err != nil {
			log.Println(err)
			time.Sleep(100 * time.Millisecond)
			continue
		}
		last = next
		held.change(func() {
			held.mask, held.until = 0, sent+last.ValidMs*time.Millisecond
			for shard := range last.Shards {
				held.mask |= 1 << shard
			}
		})
	}
}

func poll(ctx context.Context, last reply) (next reply, err error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	body, _ := json.Marshal(map[string]any{"token": last.Token, "holding": slices.AppendSeq([]int{}, maps.Keys(last.Shards))})
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, os.Getenv("CALLBOARD_AGENT")+"/v1/lease", bytes.NewReader(body))
	if err != nil {
		return next, err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return next, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return next, errors.New(response.Status)
	}
	err = json.NewDecoder(response.Body).Decode(&next)
	return next, err
}
