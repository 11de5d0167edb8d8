package main

import (
	"crypto"
	"encoding/asn1"
	"slices"
	"strings"
)

// tlv encodes a DER value as tag, length and the concatenated parts.
func tlv(tag byte, parts ...[]byte) []byte {
	content := slices.Concat(parts...)
	header := []byte{tag}
	switch length := len(content); {
	case length < 0x80:
		header = append(header, byte(length))
	case length < 0x100:
		header = append(header, 0x81, byte(length))
	default:
		header = append(header, 0x82, byte(length>>8), byte(length))
	}
	return append(header, content...)
}

func sequence(parts ...[]byte) []byte { return tlv(0x30, parts...) }

func bitString(bytes []byte) []byte { return tlv(3, []byte{0}, bytes) }

func oid(text string) []byte {
	var id asn1.ObjectIdentifier
	for part := range strings.SplitSeq(text, ".") {
		number := 0
		for _, digit := range part {
			number = number*10 + int(digit-'0')
		}
		id = append(id, number)
	}

	der, err := asn1.Marshal(id)
	if err != nil {
		panic(err)
	}
	return der
}

func integer(number int) []byte {
	der, err := asn1.Marshal(number)
	if err != nil {
		panic(err)
	}
	return der
}

// extension encodes an X.509 extension with the given OID.
func extension(id string, critical bool, value []byte) []byte {
	if critical {
		return sequence(oid(id), tlv(1, []byte{0xff}), tlv(4, value))
	}
	return sequence(oid(id), tlv(4, value))
}

// An algorithm is a signature algorithm with its DER-encoded AlgorithmIdentifier.
type algorithm struct {
	name  string
	hash  crypto.Hash
	isPSS bool
	der   []byte
}

func rsaAlgorithm(name string, hash crypto.Hash, oidSuffix string) algorithm {
	return algorithm{name, hash, false, sequence(oid("1.2.840.113549.1.1."+oidSuffix), tlv(5))}
}

func pssAlgorithm(hash crypto.Hash, oidSuffix string, saltLen int) algorithm {
	hashAlgorithm := sequence(oid("2.16.840.1.101.3.4.2."+oidSuffix), tlv(5))
	parameters := sequence(
		tlv(0xa0, hashAlgorithm),
		tlv(0xa1, sequence(oid("1.2.840.113549.1.1.8"), hashAlgorithm)),
		tlv(0xa2, integer(saltLen)),
	)
	return algorithm{"PSS", hash, true, sequence(oid("1.2.840.113549.1.1.10"), parameters)}
}

func ecdsaAlgorithm(name string, hash crypto.Hash, oidSuffix string) algorithm {
	return algorithm{name, hash, false, sequence(oid("1.2.840.10045.4." + oidSuffix))}
}

var (
	rsaAlgorithms = []algorithm{
		rsaAlgorithm("RSA-SHA256", crypto.SHA256, "11"),
		rsaAlgorithm("RSA-SHA384", crypto.SHA384, "12"),
		rsaAlgorithm("RSA-SHA512", crypto.SHA512, "13"),
		pssAlgorithm(crypto.SHA256, "1", 32),
		pssAlgorithm(crypto.SHA384, "2", 48),
		rsaAlgorithm("RSA-SHA1", crypto.SHA1, "5"),
		pssAlgorithm(crypto.SHA256, "1", 20),
	}
	ecdsaAlgorithms = []algorithm{
		ecdsaAlgorithm("ECDSA-SHA256", crypto.SHA256, "3.2"),
		ecdsaAlgorithm("ECDSA-SHA384", crypto.SHA384, "3.3"),
		ecdsaAlgorithm("ECDSA-SHA512", crypto.SHA512, "3.4"),
		ecdsaAlgorithm("ECDSA-SHA1", crypto.SHA1, "1"),
	}
	ed25519Algorithm = algorithm{"Ed25519", 0, false, sequence(oid("1.3.101.112"))}
)
