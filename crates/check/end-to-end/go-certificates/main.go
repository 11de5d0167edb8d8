// Command certificates generates random certificate chains and verifies them with Go's crypto/tls.
//
// Arguments are the seed and the number of cases. Each line on standard output is one case in JSON,
// with certificates as hex-encoded DER. The same seed produces the same cases, but with new keys.
//
// With the argument "handshakes", it acts as the peer in TLS handshakes with each type of key.
package main

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
)

// A testCase is a chain, the purpose it is presented for, and the result of Go's verification.
type testCase struct {
	Number    int      `json:"number"`
	Purpose   string   `json:"purpose"`
	Host      string   `json:"host"`
	Now       int64    `json:"now"`
	Trusted   []string `json:"trusted"`
	Presented []string `json:"shown"`
	Anomalies []string `json:"story"`
	Accepted  bool     `json:"accepted"`
	Reason    string   `json:"why"`
}

func main() {
	log.SetFlags(0)
	if len(os.Args) == 2 && os.Args[1] == "handshakes" {
		serveHandshakes()
		return
	}

	if len(os.Args) != 3 {
		log.Fatal("usage: certificates SEED COUNT | certificates handshakes")
	}
	seed, err := strconv.ParseUint(os.Args[1], 10, 64)
	if err != nil {
		log.Fatalf("seed: %v", err)
	}
	count, err := strconv.Atoi(os.Args[2])
	if err != nil {
		log.Fatalf("count: %v", err)
	}

	keys := newKeys()
	out := bufio.NewWriter(os.Stdout)
	encoder := json.NewEncoder(out)
	for number := range count {
		g := &generator{Rand: rand.New(rand.NewPCG(seed, uint64(number))), keys: keys}
		chain := g.randomChain()
		verifyErr := verifyChain(chain)
		err := encoder.Encode(testCase{
			Number:    number,
			Purpose:   chain.purpose,
			Host:      chain.host,
			Now:       chain.now.Unix(),
			Trusted:   encodeHex(chain.trusted),
			Presented: encodeHex(chain.presented),
			Anomalies: g.anomalies,
			Accepted:  verifyErr == nil,
			Reason:    errorMessage(verifyErr),
		})
		if err != nil {
			log.Fatal(err)
		}
	}

	if err := out.Flush(); err != nil {
		log.Fatal(err)
	}
}

func encodeHex(certificates [][]byte) []string {
	hexStrings := make([]string, 0, len(certificates))
	for _, der := range certificates {
		hexStrings = append(hexStrings, hex.EncodeToString(der))
	}
	return hexStrings
}

func errorMessage(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
