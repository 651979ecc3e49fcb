// Command storage.test runs Kubernetes' tests for CSI drivers without the rest of its end-to-end suite.
// The Ginkgo launcher accepts a compiled suite only if its name ends in ".test".
package main

import (
	"flag"
	"os"
	"reflect"
	"testing"

	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"k8s.io/kubernetes/test/e2e/framework"
	"k8s.io/kubernetes/test/e2e/framework/config"
	"k8s.io/kubernetes/test/e2e/framework/testfiles"
	_ "k8s.io/kubernetes/test/e2e/storage/external"
	storageframework "k8s.io/kubernetes/test/e2e/storage/framework"
	"k8s.io/kubernetes/test/e2e/storage/testsuites"
)

// ignoredFailure stands in for testing.T. The result of RunSpecs already says whether a spec failed.
type ignoredFailure struct{}

func (ignoredFailure) Fail() {}

// enlargeGroupSnapshotClaims makes the group snapshot specs request 1 GiB, which is the size of Curve's smallest volume.
// Unlike the other specs, they ignore the driver's minimum size. They restore each snapshot into a PVC of 1 MiB, which
// the provisioner sidecar refuses without calling the driver. The suite has no option for that size.
func enlargeGroupSnapshotClaims() {
	for i, create := range testsuites.CSISuites {
		if suite, ok := create().(*testsuites.VolumeGroupSnapshottableTestSuite); ok {
			field := reflect.ValueOf(suite).Elem().FieldByName("tsInfo").Addr()
			(*storageframework.TestSuiteInfo)(field.UnsafePointer()).SupportedSizeRange.Min = "1Gi"
			testsuites.CSISuites[i] = func() storageframework.TestSuite { return suite }
		}
	}
}

func main() {
	enlargeGroupSnapshotClaims()
	// The launcher passes the flags of "go test".
	testing.Init()
	config.CopyFlags(config.Flags, flag.CommandLine)
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()
	framework.AfterReadingAllFlags(&framework.TestContext)
	testfiles.AddFileSource(testfiles.RootFileSource{Root: framework.TestContext.RepoRoot})

	gomega.RegisterFailHandler(framework.Fail)
	suite, reporter := framework.CreateGinkgoConfig()
	if !ginkgo.RunSpecs(ignoredFailure{}, "External storage", suite, reporter) {
		os.Exit(1)
	}
}
