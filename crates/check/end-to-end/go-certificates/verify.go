package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"net"
	"os"
	"syscall"
	"time"
)

// errAccepted aborts a handshake as soon as the chain has been accepted.
var errAccepted = errors.New("accepted")

// defaultKey serves as the private key of every chain. It need not match the leaf, because TLS
// checks that only after it has verified the chain.
var defaultKey = func() *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		panic(err)
	}
	return key
}()

// plainCertificate is a minimal well-formed certificate for defaultKey.
var plainCertificate = func() []byte {
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, defaultKey.Public(), defaultKey)
	if err != nil {
		panic(err)
	}
	return der
}()

// verifyChain presents the chain in a TLS handshake, and returns nil if the other side accepts it.
func verifyChain(chain *chainCase) error {
	caPool := x509.NewCertPool()
	for _, der := range chain.trusted {
		certificate, err := x509.ParseCertificate(der)
		if err != nil {
			return fmt.Errorf("trusted certificate: %w", err)
		}
		caPool.AddCert(certificate)
	}

	presentedCert := tls.Certificate{Certificate: chain.presented, PrivateKey: defaultKey}
	// When the client's chain is under test, the client does not verify the server's certificate.
	serverCert := tls.Certificate{Certificate: [][]byte{plainCertificate}, PrivateKey: defaultKey}
	accept := func([][]byte, [][]*x509.Certificate) error { return errAccepted }
	curves := []tls.CurveID{tls.X25519}
	now := func() time.Time { return chain.now }
	client := &tls.Config{CurvePreferences: curves, Time: now}
	server := &tls.Config{CurvePreferences: curves, Time: now}

	verifier := client
	if chain.purpose == "client" {
		verifier = server
		client.InsecureSkipVerify = true
		client.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &presentedCert, nil
		}
		server.Certificates = []tls.Certificate{serverCert}
		server.ClientAuth = tls.RequireAndVerifyClientCert
		server.ClientCAs = caPool
	} else {
		client.RootCAs = caPool
		client.ServerName = chain.host
		server.Certificates = []tls.Certificate{presentedCert}
	}
	verifier.VerifyPeerCertificate = accept

	err := runHandshake(client, server, verifier == server)
	if errors.Is(err, errAccepted) {
		return nil
	}
	if err == nil {
		panic("the handshake completed without verifying the chain")
	}
	return err
}

// runHandshake runs both sides of a handshake, and returns the error of the verifying side.
func runHandshake(client, server *tls.Config, serverVerifies bool) error {
	clientConn, serverConn := socketPair()
	result := make(chan error, 2)
	runSide := func(isVerifier bool, conn *tls.Conn) {
		err := conn.Handshake()
		if err == nil && !isVerifier {
			// In TLS 1.3, the client finishes its handshake before the server verifies its chain.
			_, err = conn.Read(make([]byte, 1))
		}
		conn.NetConn().Close()
		if isVerifier {
			result <- err
		}
	}

	go runSide(!serverVerifies, tls.Client(clientConn, client))
	go runSide(serverVerifies, tls.Server(serverConn, server))
	return <-result
}

// socketPair returns two connected sockets. Unlike net.Pipe, they are buffered, which is necessary
// because both sides may write concurrently when one rejects the other.
func socketPair() (net.Conn, net.Conn) {
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
	if err != nil {
		panic(err)
	}

	newConn := func(descriptor int) net.Conn {
		file := os.NewFile(uintptr(descriptor), "handshake")
		defer file.Close()
		conn, err := net.FileConn(file)
		if err != nil {
			panic(err)
		}
		return conn
	}
	return newConn(fds[0]), newConn(fds[1])
}
