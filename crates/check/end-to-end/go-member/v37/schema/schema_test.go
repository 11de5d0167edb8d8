// Package schema exports upstream etcd's protobuf descriptors for tests/end-to-end/protobuf_schema.rs.
package schema

import (
	"flag"
	"os"
	"path"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	// Registers every .proto file that a member uses, including those that a release adds.
	_ "go.etcd.io/etcd/server/v3/embed"
)

var outputPath = flag.String("output", "", "the file to write the FileDescriptorSet to")

// TestWriteDescriptors writes the descriptors of etcd's files, and of the options that they extend.
func TestWriteDescriptors(t *testing.T) {
	var set descriptorpb.FileDescriptorSet
	protoregistry.GlobalFiles.RangeFiles(func(descriptor protoreflect.FileDescriptor) bool {
		file := protodesc.ToFileDescriptorProto(descriptor)
		isEtcd := strings.HasPrefix(file.GetOptions().GetGoPackage(), "go.etcd.io/")
		if isEtcd || file.GetName() == "google/protobuf/descriptor.proto" {
			set.File = append(set.File, file)
		}
		return true
	})
	resolveImports(set.File)

	data, err := proto.Marshal(&set)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(*outputPath, data, 0o644); err != nil {
		t.Fatal(err)
	}
}

// resolveImports makes the files self-contained. etcd imports its files under longer paths than it
// registers them with. Its other imports only define options for the JSON gateway.
func resolveImports(files []*descriptorpb.FileDescriptorProto) {
	registeredPaths := map[string]string{}
	for _, file := range files {
		registeredPaths[path.Base(file.GetName())] = file.GetName()
	}

	for _, file := range files {
		var imports []string
		for _, importPath := range file.Dependency {
			if registeredPath, ok := registeredPaths[path.Base(importPath)]; ok {
				imports = append(imports, registeredPath)
			}
		}
		file.Dependency = imports
	}
}
