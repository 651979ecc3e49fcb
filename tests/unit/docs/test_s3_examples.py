"""The S3 examples are valid resources, and their settings reach the object store."""

import jsonschema
import pytest
import yaml

from curve_kube.objects.custom import CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_storage.objectstore.s3_options import validate
from testkit.docs.documents import ROOT


@pytest.mark.parametrize(("name", "option"), [("private-ca", "ca_bundle"), ("workload-identity", "kms_key_id")])
def test_s3_example_is_valid(name: str, option: str) -> None:
    resource = yaml.safe_load((ROOT / "examples" / "s3" / f"{name}.yaml").read_text())
    crd = yaml.safe_load((ROOT / "crds" / "operator.curve.io_curvefilesystems.yaml").read_text())
    schema = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    jsonschema.validate(resource, schema)
    assert resource["spec"]["s3"].keys() <= schema["properties"]["spec"]["properties"]["s3"]["properties"].keys()
    resource["spec"]["s3"].pop("secretRef", None)
    options = parse_filesystem(from_manifest(CurveFilesystem, resource)).options(None)
    validate(options)
    assert option in options
