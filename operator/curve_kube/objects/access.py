"""The kinds that control access: requests for certificates, reviews of tokens and permissions, and admission."""

from typing import ClassVar

from msgspec import field

from curve_kube.objects.meta import Condition, KubeObject, Record, Resource


class SigningSpec(Record, frozen=True):
    """The spec of a CertificateSigningRequest. The API server sets `username` and `extra` from the caller's token."""

    signer_name: str = ""
    request: str = ""
    username: str = ""
    extra: dict[str, tuple[str, ...]] = {}


class SigningStatus(Record, frozen=True):
    """The status of a CertificateSigningRequest. `certificate` is PEM in base64."""

    certificate: str = ""
    conditions: tuple[Condition, ...] = ()


class CertificateSigningRequest(KubeObject, frozen=True):
    """The request for a certificate."""

    resource: ClassVar[Resource] = Resource(
        "certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests", is_namespaced=False
    )
    spec: SigningSpec = field(default_factory=SigningSpec)
    status: SigningStatus = field(default_factory=SigningStatus)


class User(Record, frozen=True):
    """The identity behind a token."""

    username: str = ""
    uid: str = ""
    groups: tuple[str, ...] = ()
    extra: dict[str, tuple[str, ...]] = {}


class TokenStatus(Record, frozen=True):
    """The result of a TokenReview."""

    authenticated: bool = False
    audiences: tuple[str, ...] = ()
    user: User = field(default_factory=User)


class TokenReview(KubeObject, frozen=True):
    """The question to whom a token belongs. It is only created, and the response has the answer."""

    resource: ClassVar[Resource] = Resource(
        "authentication.k8s.io/v1", "TokenReview", "tokenreviews", is_namespaced=False
    )
    status: TokenStatus = field(default_factory=TokenStatus)


class SelfStatus(Record, frozen=True):
    """The result of a SelfSubjectReview."""

    user_info: User = field(default_factory=User)


class SelfSubjectReview(KubeObject, frozen=True):
    """The question who the caller is. It is only created, and the response has the answer."""

    resource: ClassVar[Resource] = Resource(
        "authentication.k8s.io/v1", "SelfSubjectReview", "selfsubjectreviews", is_namespaced=False
    )
    status: SelfStatus = field(default_factory=SelfStatus)


class AccessStatus(Record, frozen=True):
    """The result of a SubjectAccessReview."""

    allowed: bool = False


class SubjectAccessReview(KubeObject, frozen=True):
    """The question whether a user has a permission. It is only created, and the response has the answer."""

    resource: ClassVar[Resource] = Resource(
        "authorization.k8s.io/v1", "SubjectAccessReview", "subjectaccessreviews", is_namespaced=False
    )
    status: AccessStatus = field(default_factory=AccessStatus)


class ValidatingAdmissionPolicyBinding(KubeObject, frozen=True):
    """The object that puts an admission policy into effect."""

    resource: ClassVar[Resource] = Resource(
        "admissionregistration.k8s.io/v1",
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
        is_namespaced=False,
    )
