// Package cluster runs members with the etcd binary in the directory MAINSTAY_OURS.
//
// The ports are fixed, because .ci/upstream gives each test its own network namespace.
package cluster

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// Timeout limits every wait for something that must happen.
const Timeout = 2 * time.Minute

const (
	firstClientPort = 23790
	firstPeerPort   = 23800
)

// Member is an etcd process that can be stopped and started again.
type Member struct {
	Name string
	// Address is the host and port for clients.
	Address string

	args []string
	// process is nil while the member is stopped.
	process *exec.Cmd
}

// Start starts a new cluster, which runs until the test finishes, and waits until it is ready.
func Start(t *testing.T, size int, flags ...string) []*Member {
	var members []*Member
	var peers []string
	for index := range size {
		member := &Member{
			Name:    fmt.Sprintf("member-%d", index),
			Address: fmt.Sprintf("127.0.0.1:%d", firstClientPort+index),
		}
		peerURL := fmt.Sprintf("http://127.0.0.1:%d", firstPeerPort+index)
		member.args = []string{
			"--name=" + member.Name,
			"--data-dir=" + filepath.Join(t.TempDir(), member.Name),
			"--listen-client-urls=" + member.URL(),
			"--advertise-client-urls=" + member.URL(),
			"--listen-peer-urls=" + peerURL,
			"--initial-advertise-peer-urls=" + peerURL,
		}
		members = append(members, member)
		peers = append(peers, member.Name+"="+peerURL)
	}

	for _, member := range members {
		member.args = append(member.args, "--initial-cluster="+strings.Join(peers, ","))
		member.args = append(member.args, flags...)
		t.Cleanup(func() { member.Stop(t, os.Kill) })
	}

	StartStopped(t, members)
	return members
}

// StartStopped starts the members that are not running, and waits until all are ready.
func StartStopped(t *testing.T, members []*Member) {
	for _, member := range members {
		if member.process == nil {
			member.start(t)
		}
	}

	for _, member := range members {
		Until(t, member.Name+" is ready", func() bool {
			_, err := member.get("/readyz")
			return err == nil
		})
	}
}

// Until waits for a condition, and fails the test after Timeout.
func Until(t *testing.T, description string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(Timeout)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", description)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// URL returns the member's client URL.
func (m *Member) URL() string {
	return "http://" + m.Address
}

// ClientConfig returns the configuration of a client that uses only this member.
func (m *Member) ClientConfig() clientv3.Config {
	return clientv3.Config{Endpoints: []string{m.URL()}, Logger: zap.NewNop()}
}

func (m *Member) start(t *testing.T) {
	binaryDir := os.Getenv("MAINSTAY_OURS")
	require.NotEmpty(t, binaryDir, "MAINSTAY_OURS is not set: run this test with .ci/upstream")

	logPath := filepath.Join(os.TempDir(), m.Name+".log")
	logFile, err := os.OpenFile(logPath, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	require.NoError(t, err)
	defer logFile.Close()

	process := exec.Command(filepath.Join(binaryDir, "etcd"), m.args...)
	process.Stderr = logFile
	require.NoError(t, process.Start())
	m.process = process
	t.Logf("started %s, which logs to %s", m.Name, logPath)
}

// Stop sends a signal to a running member, and waits until it exits. The test fails if the member
// exits for another reason.
func (m *Member) Stop(t *testing.T, signal os.Signal) {
	process := m.process
	if process == nil {
		return
	}
	m.process = nil

	require.NoError(t, process.Process.Signal(signal))
	if err := process.Wait(); err != nil {
		require.EqualError(t, err, "signal: "+signal.String(), "exit status of %s", m.Name)
	}
}

// IsLeader reports whether the member considers itself the leader.
func (m *Member) IsLeader(t *testing.T) bool {
	return m.sumMetric(t, "etcd_server_is_leader") == 1
}

// StartedRangeStreams returns the number of RangeStream calls since the member's startup.
func (m *Member) StartedRangeStreams(t *testing.T) int {
	return m.sumMetric(t, "grpc_server_started_total", `grpc_method="RangeStream"`)
}

// CompletedRangeStreams returns how many of the StartedRangeStreams have succeeded.
func (m *Member) CompletedRangeStreams(t *testing.T) int {
	return m.sumMetric(t, "grpc_server_handled_total", `grpc_method="RangeStream"`, `grpc_code="OK"`)
}

// sumMetric adds up the samples of a metric that have all of the labels.
func (m *Member) sumMetric(t *testing.T, name string, labels ...string) int {
	metrics, err := m.get("/metrics")
	require.NoError(t, err)

	sum := 0
	for line := range strings.Lines(metrics) {
		isMatch := strings.HasPrefix(line, name+"{") || strings.HasPrefix(line, name+" ")
		for _, label := range labels {
			isMatch = isMatch && strings.Contains(line, label)
		}
		if !isMatch {
			continue
		}

		fields := strings.Fields(line)
		value, err := strconv.ParseFloat(fields[len(fields)-1], 64)
		require.NoError(t, err)
		sum += int(value)
	}
	return sum
}

func (m *Member) get(path string) (string, error) {
	client := http.Client{Timeout: Timeout}
	response, err := client.Get(m.URL() + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("GET %s: %s", path, response.Status)
	}
	body, err := io.ReadAll(response.Body)
	return string(body), err
}
