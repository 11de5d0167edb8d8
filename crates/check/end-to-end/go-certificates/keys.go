package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1"
	_ "crypto/sha256"
	_ "crypto/sha512"
	"crypto/x509"
	"math/big"
)

// A key is a key pair that can sign certificates and be their subject key.
type key struct {
	kind   string
	signer crypto.Signer
	// publicKeyInfo is the DER-encoded SubjectPublicKeyInfo.
	publicKeyInfo []byte
}

// newKeys generates keys of every type. All cases share them, because key generation is slow.
func newKeys() []*key {
	var keys []*key
	addKey := func(kind string, signer crypto.Signer, err error) {
		if err != nil {
			panic(err)
		}
		publicKeyInfo, err := x509.MarshalPKIXPublicKey(signer.Public())
		if err != nil {
			panic(err)
		}
		keys = append(keys, &key{kind, signer, publicKeyInfo})
	}

	for range 3 {
		signer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		addKey("P-256", signer, err)
	}
	for _, curve := range []elliptic.Curve{elliptic.P384(), elliptic.P521(), elliptic.P224()} {
		signer, err := ecdsa.GenerateKey(curve, rand.Reader)
		addKey(curve.Params().Name, signer, err)
	}
	_, signer, err := ed25519.GenerateKey(rand.Reader)
	addKey("Ed25519", signer, err)
	for _, bits := range []int{1024, 1025, 2048} {
		signer, err := rsa.GenerateKey(rand.Reader, bits)
		addKey("RSA-"+big.NewInt(int64(bits)).String(), signer, err)
	}
	return append(keys, insecureKey())
}

// insecureKey builds a 768-bit RSA key, which crypto/rsa refuses to generate.
func insecureKey() *key {
	one := big.NewInt(1)
	exponent := big.NewInt(65537)
	for {
		p, err := rand.Prime(rand.Reader, 384)
		if err != nil {
			panic(err)
		}
		q, err := rand.Prime(rand.Reader, 384)
		if err != nil {
			panic(err)
		}

		phi := new(big.Int).Mul(new(big.Int).Sub(p, one), new(big.Int).Sub(q, one))
		d := new(big.Int).ModInverse(exponent, phi)
		if d == nil || p.Cmp(q) == 0 {
			continue
		}

		publicKey := rsa.PublicKey{N: new(big.Int).Mul(p, q), E: 65537}
		signer := &rsa.PrivateKey{PublicKey: publicKey, D: d, Primes: []*big.Int{p, q}}
		publicKeyInfo, err := x509.MarshalPKIXPublicKey(&publicKey)
		if err != nil {
			panic(err)
		}
		return &key{"RSA-768", signer, publicKeyInfo}
	}
}

// sign signs message, even if the key or the hash is insecure.
func (k *key) sign(hash crypto.Hash, isPSS bool, message []byte) []byte {
	digest := message
	if hash != 0 {
		h := hash.New()
		h.Write(message)
		digest = h.Sum(nil)
	}

	var options crypto.SignerOpts = hash
	if privateKey, ok := k.signer.(*rsa.PrivateKey); ok && privateKey.N.BitLen() < 1024 {
		return signPKCS1v15(privateKey, hash, digest)
	}
	if isPSS {
		options = &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: hash}
	}

	signature, err := k.signer.Sign(rand.Reader, digest, options)
	if err != nil {
		panic(err)
	}
	return signature
}

// signPKCS1v15 implements RSASSA-PKCS1-v1_5 for keys that crypto/rsa rejects.
func signPKCS1v15(privateKey *rsa.PrivateKey, hash crypto.Hash, digest []byte) []byte {
	oidSuffix := map[crypto.Hash]byte{crypto.SHA256: 1, crypto.SHA384: 2, crypto.SHA512: 3}[hash]
	oid := []byte{0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, oidSuffix}
	digestInfo := sequence(sequence(tlv(6, oid), tlv(5)), tlv(4, digest))

	size := privateKey.N.BitLen() / 8
	encoded := []byte{0, 1}
	for len(encoded) < size-len(digestInfo)-1 {
		encoded = append(encoded, 0xff)
	}
	encoded = append(append(encoded, 0), digestInfo...)

	number := new(big.Int).SetBytes(encoded)
	return number.Exp(number, privateKey.D, privateKey.N).FillBytes(make([]byte, size))
}
