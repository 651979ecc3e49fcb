"""Authenticate the dashboard's users with TokenReviews, and authorize them with SubjectAccessReviews."""

import asyncio
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace

from curve_kube.client import KubeClient
from curve_kube.objects.access import SubjectAccessReview, TokenReview
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.dashboard.backend import Scope, User
from curve_storage.errors import PermissionDenied, Unauthenticated

MAX_CONCURRENT_REVIEWS = 16
"""Anyone can cause reviews, so they get only some of the connections to the API server."""
MAX_CONCURRENT_REVIEWS_PER_USER = 4
"""A user without cluster-wide access needs a review for every namespace. Others must not queue behind all of those."""


@dataclass(frozen=True)
class Permission:
    """An operation of the Kubernetes API. An empty namespace or name stands for all of them."""

    verb: str
    group: str
    resource: str
    namespace: str = ""
    name: str = ""


LIST_CLAIMS = Permission("list", "", "persistentvolumeclaims")


@dataclass(frozen=True)
class ClusterReference:
    """The CurveCluster that a dashboard shows."""

    namespace: str
    name: str

    def permission(self, verb: str) -> Permission:
        return Permission(verb, names.GROUP, names.PLURAL, self.namespace, self.name)


class KubernetesAccess:
    """Leaves all decisions about users to the API server. If it does not answer, the methods raise a CurveError."""

    def __init__(self, kube: KubeClient, cluster: ClusterReference) -> None:
        self._kube = kube
        self._cluster = cluster
        self._reviews = asyncio.Semaphore(MAX_CONCURRENT_REVIEWS)
        self.sign_in_command = "kubectl curve dashboard"

    async def authenticate(self, token: str) -> User:
        """Return the owner of a token that was issued for the dashboard or for the API server."""
        if token:
            for audiences in ([names.DASHBOARD_AUDIENCE], []):
                review = await self._review(TokenReview, {"token": token, "audiences": audiences})
                if review.status.authenticated:
                    user = review.status.user
                    return User(user.username, user.uid, user.groups, tuple(user.extra.items()))
        raise Unauthenticated("Kubernetes does not accept this token, which may have expired")

    async def find_scope(self, user: User, namespaces: Collection[str]) -> Scope:
        """Return the namespaces whose claims the user may list, or the whole cluster.

        The cluster's pages name the claims of all namespaces, so the right to read its resource is not enough.
        """
        ordered = list(namespaces)
        if await self._is_allowed(user, LIST_CLAIMS):
            may_read_cluster = await self._is_allowed(user, self._cluster.permission("get"))
            return Scope(cluster=may_read_cluster, namespaces=frozenset(ordered))
        # The concurrent checks share one iterator, so each namespace is reviewed once.
        remaining = iter(ordered)

        async def check_some() -> list[str]:
            return [each for each in remaining if await self._is_allowed(user, replace(LIST_CLAIMS, namespace=each))]

        allowed = await gather_or_cancel(check_some() for _ in range(MAX_CONCURRENT_REVIEWS_PER_USER))
        return Scope(namespaces=frozenset(each for some in allowed for each in some))

    async def require(self, user: User, permission: Permission) -> None:
        """Raise PermissionDenied unless the user has the permission."""
        if not await self._is_allowed(user, permission):
            place = f" in the namespace {permission.namespace}" if permission.namespace else ""
            raise PermissionDenied(
                f"{user.name} may not {permission.verb} {permission.resource}{place}",
                todo="Sign in as a user who has this permission",
            )

    async def _is_allowed(self, user: User, permission: Permission) -> bool:
        subject = {"user": user.name, "uid": user.uid, "groups": user.groups, "extra": dict(user.extra)}
        spec = {**subject, "resourceAttributes": asdict(permission)}
        return (await self._review(SubjectAccessReview, spec)).status.allowed

    async def _review[Review: (TokenReview, SubjectAccessReview)](self, kind: type[Review], spec: Manifest) -> Review:
        manifest = {"apiVersion": kind.resource.api_version, "kind": kind.resource.kind, "metadata": {}, "spec": spec}
        async with self._reviews:
            return from_manifest(kind, await self._kube.create(kind, manifest))
