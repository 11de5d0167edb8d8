package apiserver

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"mainstay.test/member/kubernetes/cluster"
)

// relay forwards TCP connections to one member, and pauses each after pauseAfterBytes of responses.
// Flow control then stops the member in the middle of its stream, without needing a failpoint.
type relay struct {
	url   string
	route atomic.Pointer[route]
}

// route is the state shared by the connections between two calls of connectTo.
type route struct {
	address   string
	hasPaused atomic.Bool
	// resumed is closed to end the pause.
	resumed chan struct{}
	// lifetime is canceled to close the connections.
	lifetime context.Context
	cancel   context.CancelFunc
}

func startRelay(t *testing.T, member *cluster.Member) *relay {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)

	relay := &relay{url: "http://" + listener.Addr().String()}
	relay.connectTo(member)
	t.Cleanup(func() {
		listener.Close()
		relay.route.Load().cancel()
	})

	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				return
			}
			go relay.route.Load().forward(connection)
		}
	}()
	return relay
}

// connectTo closes all connections, and sends new ones to the member. A new connection also has a
// small flow control window, which limits how far the member can send ahead.
func (r *relay) connectTo(member *cluster.Member) *route {
	next := &route{address: member.Address, resumed: make(chan struct{})}
	next.lifetime, next.cancel = context.WithCancel(context.Background())
	if previous := r.route.Swap(next); previous != nil {
		previous.cancel()
	}
	return next
}

func (r *route) resume() {
	close(r.resumed)
}

func (r *route) forward(client net.Conn) {
	defer client.Close()
	member, err := net.Dial("tcp", r.address)
	if err != nil {
		return
	}
	defer member.Close()
	context.AfterFunc(r.lifetime, func() { member.Close() })

	go io.Copy(member, client)
	if _, err := io.CopyN(client, member, pauseAfterBytes); err != nil {
		return
	}

	r.hasPaused.Store(true)
	select {
	case <-r.resumed:
		io.Copy(client, member)
	case <-r.lifetime.Done():
	}
}
