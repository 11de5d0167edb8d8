package main

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"time"
)

// A handshakeCase is a handshake between the tested program and Go, in which one side has the key
// in question. Accepted says whether the handshake succeeds with Go on both sides.
type handshakeCase struct {
	Kind     string   `json:"kind"`
	TLS13    bool     `json:"tls13"`
	Serves   bool     `json:"serves"`
	HasKey   bool     `json:"has_key"`
	Shown    []string `json:"shown"`
	Key      string   `json:"key"`
	Trusted  []string `json:"trusted"`
	Address  string   `json:"address"`
	Accepted bool     `json:"accepted"`
}

// An identity is a certificate and its private key, both in DER.
type identity struct {
	kind             string
	certificate, key []byte
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newIdentity(kind string, signer crypto.Signer) identity {
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		DNSNames:     []string{"a.example"},
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(time.Hour),
	}
	der := must(x509.CreateCertificate(rand.Reader, template, template, signer.Public(), anyKey))
	if private, ok := signer.(*rsa.PrivateKey); ok {
		return identity{kind, der, x509.MarshalPKCS1PrivateKey(private)}
	}
	return identity{kind, der, must(x509.MarshalPKCS8PrivateKey(signer))}
}

func identities() []identity {
	three := must(rsa.GenerateMultiPrimeKey(rand.Reader, 3, 2048))
	wrapped := newIdentity("three primes in PKCS #8", three)
	wrapped.key = must(x509.MarshalPKCS8PrivateKey(three))
	damaged := newIdentity("damaged", must(rsa.GenerateKey(rand.Reader, 2048)))
	damaged.key[len(damaged.key)-1] ^= 1
	short := newIdentity("three primes", must(rsa.GenerateMultiPrimeKey(rand.Reader, 3, 1028)))
	all := []identity{wrapped, damaged, short}
	for _, k := range newKeys() {
		all = append(all, newIdentity(k.kind, k.signer))
	}
	return all
}

// handshakes prints each case, and then is the other side for one connection to its address.
func handshakes() {
	listener := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	usual := newIdentity("usual", anyKey)
	for _, odd := range identities() {
		for n := range 8 {
			c := handshakeCase{Kind: odd.kind, TLS13: n&1 != 0, Serves: n&2 != 0, HasKey: n&4 != 0}
			tested, peer := usual, odd
			if c.HasKey {
				tested, peer = odd, usual
			}
			one, other := connected()
			go greet(other, peer, tested, c.TLS13, !c.Serves)
			c.Accepted = greet(one, tested, peer, c.TLS13, c.Serves) == nil
			c.Shown, c.Trusted = inHex([][]byte{tested.certificate}), inHex([][]byte{peer.certificate})
			c.Key, c.Address = hex.EncodeToString(tested.key), listener.Addr().String()
			must(0, json.NewEncoder(os.Stdout).Encode(c))
			// The deadline ends this program if the test has failed.
			must(0, listener.SetDeadline(time.Now().Add(5*time.Minute)))
			// The tested program sees a failure as a missing greeting.
			_ = greet(must(listener.Accept()), peer, tested, c.TLS13, !c.Serves)
		}
	}
}

// greet does one side of a handshake with certificates on both sides, and exchanges a byte.
func greet(socket net.Conn, own, other identity, tls13, serves bool) error {
	defer socket.Close()
	pair, err := tls.X509KeyPair(
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: own.certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: own.key}))
	if err != nil {
		return err
	}
	trusted := x509.NewCertPool()
	trusted.AddCert(must(x509.ParseCertificate(other.certificate)))
	config := &tls.Config{
		Certificates: []tls.Certificate{pair},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &pair, nil
		},
		ClientAuth: tls.RequireAndVerifyClientCert,
		ClientCAs:  trusted,
		RootCAs:    trusted,
		ServerName: "a.example",
	}
	if !tls13 {
		config.MaxVersion = tls.VersionTLS12
	}
	conn := tls.Client(socket, config)
	if serves {
		conn = tls.Server(socket, config)
	}
	_, written := conn.Write([]byte{1})
	_, read := conn.Read(make([]byte, 1))
	return errors.Join(written, read)
}
