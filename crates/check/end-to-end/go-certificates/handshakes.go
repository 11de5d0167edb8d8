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

// A handshakeCase is a handshake between Mainstay and Go in which one side uses the key under test.
// IsServer and HasKey describe Mainstay's side. Accepted reports whether the handshake succeeds
// with Go on both sides.
type handshakeCase struct {
	Kind      string   `json:"kind"`
	TLS13     bool     `json:"tls13"`
	IsServer  bool     `json:"serves"`
	HasKey    bool     `json:"has_key"`
	Presented []string `json:"shown"`
	Key       string   `json:"key"`
	Trusted   []string `json:"trusted"`
	Address   string   `json:"address"`
	Accepted  bool     `json:"accepted"`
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
	der := must(x509.CreateCertificate(rand.Reader, template, template, signer.Public(), defaultKey))
	if rsaKey, ok := signer.(*rsa.PrivateKey); ok {
		return identity{kind, der, x509.MarshalPKCS1PrivateKey(rsaKey)}
	}
	return identity{kind, der, must(x509.MarshalPKCS8PrivateKey(signer))}
}

func newIdentities() []identity {
	threePrimeKey := must(rsa.GenerateMultiPrimeKey(rand.Reader, 3, 2048))
	pkcs8Identity := newIdentity("three primes in PKCS #8", threePrimeKey)
	pkcs8Identity.key = must(x509.MarshalPKCS8PrivateKey(threePrimeKey))

	damagedIdentity := newIdentity("damaged", must(rsa.GenerateKey(rand.Reader, 2048)))
	damagedIdentity.key[len(damagedIdentity.key)-1] ^= 1

	shortIdentity := newIdentity("three primes", must(rsa.GenerateMultiPrimeKey(rand.Reader, 3, 1028)))
	identities := []identity{pkcs8Identity, damagedIdentity, shortIdentity}
	for _, k := range newKeys() {
		identities = append(identities, newIdentity(k.kind, k.signer))
	}
	return identities
}

// serveHandshakes prints each case, then accepts one connection and acts as Mainstay's peer on it.
func serveHandshakes() {
	listener := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defaultIdentity := newIdentity("usual", defaultKey)
	for _, keyUnderTest := range newIdentities() {
		for variant := range 8 {
			c := handshakeCase{Kind: keyUnderTest.kind, TLS13: variant&1 != 0, IsServer: variant&2 != 0, HasKey: variant&4 != 0}
			tested, peer := defaultIdentity, keyUnderTest
			if c.HasKey {
				tested, peer = keyUnderTest, defaultIdentity
			}

			testedConn, peerConn := socketPair()
			go exchangeByte(peerConn, peer, tested, c.TLS13, !c.IsServer)
			c.Accepted = exchangeByte(testedConn, tested, peer, c.TLS13, c.IsServer) == nil

			c.Presented = encodeHex([][]byte{tested.certificate})
			c.Trusted = encodeHex([][]byte{peer.certificate})
			c.Key = hex.EncodeToString(tested.key)
			c.Address = listener.Addr().String()
			must(0, json.NewEncoder(os.Stdout).Encode(c))

			// The deadline makes this process exit if the test has failed and never connects.
			must(0, listener.SetDeadline(time.Now().Add(5*time.Minute)))
			// The Rust test detects a failure by not receiving the byte.
			_ = exchangeByte(must(listener.Accept()), peer, tested, c.TLS13, !c.IsServer)
		}
	}
}

// exchangeByte performs one side of a mutual TLS handshake, then sends and receives one byte.
func exchangeByte(socket net.Conn, local, peer identity, tls13, isServer bool) error {
	defer socket.Close()
	pair, err := tls.X509KeyPair(
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: local.certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: local.key}))
	if err != nil {
		return err
	}

	caPool := x509.NewCertPool()
	caPool.AddCert(must(x509.ParseCertificate(peer.certificate)))
	config := &tls.Config{
		Certificates: []tls.Certificate{pair},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &pair, nil
		},
		ClientAuth: tls.RequireAndVerifyClientCert,
		ClientCAs:  caPool,
		RootCAs:    caPool,
		ServerName: "a.example",
	}
	if !tls13 {
		config.MaxVersion = tls.VersionTLS12
	}

	conn := tls.Client(socket, config)
	if isServer {
		conn = tls.Server(socket, config)
	}
	_, writeErr := conn.Write([]byte{1})
	_, readErr := conn.Read(make([]byte, 1))
	return errors.Join(writeErr, readErr)
}
