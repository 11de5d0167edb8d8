// Command faultclient uses a cluster through Go's client, and reports what it sees.
// tests/end-to-end/client_faults/session.rs describes its arguments and its output.
//
// The directories beside this file pin older versions of the client, with which it is also built.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/status"
)

const leaseTTLSeconds = 24

var deadlines = []time.Duration{2 * time.Second, 20 * time.Second}

func main() {
	name := os.Args[1]
	config := clientv3.Config{Endpoints: strings.Split(os.Args[2], ","), DialTimeout: 20 * time.Second}
	if len(os.Args) > 3 {
		config.Username = "root"
		config.Password = os.Args[3]
	}
	client, err := clientv3.New(config)
	exitOnError(err)

	holdLeaseAndLock(client, name)
	for _, key := range []string{"busy", "quiet"} {
		watch(client, key, false)
		watch(client, key, true)
	}

	for _, deadline := range deadlines {
		go repeat("put", deadline, func(ctx context.Context, count int) error {
			_, err := client.Put(ctx, fmt.Sprintf("writes/%s/%v-%d", name, deadline, count), "")
			return err
		})
		go repeat("get", deadline, func(ctx context.Context, _ int) error {
			_, err := client.Get(ctx, "busy")
			return err
		})
	}
	fmt.Println("ready")
	select {}
}

func holdLeaseAndLock(client *clientv3.Client, name string) {
	ctx := context.Background()
	lease, err := client.Grant(ctx, leaseTTLSeconds)
	exitOnError(err)
	_, err = client.Put(ctx, "held/"+name+"/lease", "", clientv3.WithLease(lease.ID))
	exitOnError(err)
	renewals, err := client.KeepAlive(ctx, lease.ID)
	exitOnError(err)
	go func() {
		for range renewals {
			fmt.Println("succeeded renew")
		}
		fmt.Println("ended lease")
	}()

	session, err := concurrency.NewSession(client, concurrency.WithTTL(leaseTTLSeconds))
	exitOnError(err)
	exitOnError(concurrency.NewMutex(session, "held/"+name+"/lock").Lock(ctx))
	go func() {
		<-session.Done()
		fmt.Println("ended lock")
	}()
}

// watch watches a key. With wantsProgress, it also requires a leader, like kube-apiserver's caches.
// The client gives such watchers a stream of their own.
func watch(client *clientv3.Client, key string, wantsProgress bool) {
	ctx := context.Background()
	label := key
	options := []clientv3.OpOption{clientv3.WithCreatedNotify()}
	if wantsProgress {
		label += "-with-progress"
		ctx = clientv3.WithRequireLeader(ctx)
		options = append(options, clientv3.WithProgressNotify())
	}
	responses := client.Watch(ctx, key, options...)
	if response := <-responses; !response.Created {
		log.Fatal("the watcher was not created: ", response.Err())
	}
	fmt.Println("watching", label)

	go func() {
		var err error
		for response := range responses {
			err = response.Err()
			if err == nil && len(response.Events) == 0 && !wantsProgress {
				fmt.Println("noticed a response without events for", label)
			}
			for _, event := range response.Events {
				fmt.Println("event", label, event.Kv.Version)
			}
		}
		fmt.Printf("ended watch of %s: %s\n", label, describe(err))
	}()
}

func repeat(call string, deadline time.Duration, send func(context.Context, int) error) {
	for count := 0; ; count++ {
		ctx, cancel := context.WithTimeout(context.Background(), deadline)
		if err := send(ctx, count); err != nil {
			fmt.Println("failed", describe(err))
		} else {
			fmt.Println("succeeded", call)
		}
		cancel()
		time.Sleep(time.Second)
	}
}

func describe(err error) string {
	if errors.Is(err, context.DeadlineExceeded) {
		return "DeadlineExceeded: " + err.Error()
	}
	if grpcStatus, ok := status.FromError(err); ok {
		return fmt.Sprintf("%v: %s", grpcStatus.Code(), grpcStatus.Message())
	}
	return err.Error()
}

func exitOnError(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
