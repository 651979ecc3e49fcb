"""The dashboard's HTTP server, which serves every page as HTML, as JSON and as a stream of server-sent events.

Handlers obtain data only from `_Handlers._authorize`, which restricts it to the scope of the user.

A request carries either a bearer token or the cookie of a session, which stands for the token that was entered at
sign-in. Every POST request after sign-in must also contain the user's CSRF token.

Anyone can connect, and tenants share the server, so no client may be able to starve the others. Connections are counted
for each address, or for each tenant once the user is known, and pages are rendered for the tenants in turn.
"""

import asyncio
import hmac
import io
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from curve_storage import errors
from curve_storage.aio.fair_queue import FairQueue
from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock, SystemClock
from curve_storage.dashboard import actions
from curve_storage.dashboard.activity import Entry
from curve_storage.dashboard.backend import ActionKind, Backend
from curve_storage.dashboard.documents import render_document
from curve_storage.dashboard.monitor import Monitor
from curve_storage.dashboard.pages import PAGES, Page
from curve_storage.dashboard.rendering import load_templates
from curve_storage.dashboard.sessions import MAX_WAITING_REQUESTS, Sessions, Viewer
from curve_storage.dashboard.view import View, create_view
from curve_storage.diagnosis import bundle
from curve_storage.errors import CurveError
from curve_storage.system.http_options import SERVER_OPTIONS
from curve_storage.system.listener import Listener, serve_protocol
from curve_storage.telemetry.loops import check_liveness

MONITOR = web.AppKey("monitor", Monitor)
_LISTENERS = web.AppKey("listeners", list[Listener])
_MAX_REQUEST_BYTES = 32 * 1024
"""The maximum size of an HTTP request, including its headers and body. A connection carries one request."""
_RECEIVE_BYTES = 8 * 1024
_VIEWER = web.RequestKey("viewer", Viewer)
_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
}
_STATUSES = (
    (errors.InvalidArgument, 400),
    (errors.Unauthenticated, 401),
    (errors.PermissionDenied, 403),
    (errors.NotFound, 404),
    (errors.AlreadyExists, 409),
    (errors.FailedPrecondition, 409),
)


def create_app(backend: Backend, clock: Clock | None = None) -> web.Application:
    """Return the dashboard, which collects the cluster's state for as long as it is served."""
    clock = clock or SystemClock()
    monitor = Monitor(backend.collect)
    handlers = _Handlers(backend, monitor, clock)
    app = web.Application(middlewares=[handlers.guard], client_max_size=_MAX_REQUEST_BYTES)
    app[_LISTENERS] = []
    app[MONITOR] = monitor
    app.cleanup_ctx.append(handlers.collect_while_serving)
    app.on_shutdown.append(handlers.stop)
    app.on_response_prepare.append(_add_headers)
    for page in PAGES:
        app.router.add_get(page.path, partial(handlers.show_page, page))
        app.router.add_get(f"/api/v1/{page.name}", partial(handlers.send_json, page))
        app.router.add_get(f"/events/{page.name}", partial(handlers.stream_page, page), allow_head=False)
    app.add_routes(
        [
            web.get("/healthz", _report_health),
            web.get("/login", handlers.show_sign_in),
            web.post("/login", handlers.sign_in),
            web.post("/logout", handlers.sign_out),
            web.get("/api/v1/session", handlers.describe_session),
            web.get("/support-bundle", handlers.send_bundle),
            web.get("/docs/{page:.+}", handlers.show_document),
            web.get("/actions/{kind}", handlers.act),
            web.post("/actions/{kind}", handlers.act),
            web.static("/static", Path(__file__).with_name("static")),
        ]
    )
    return app


@asynccontextmanager
async def serving(app: web.Application, host: str, port: int) -> AsyncIterator[int]:
    """Serve the dashboard, and provide the bound port. Raises OSError if the address cannot be used."""
    runner = web.AppRunner(app, **SERVER_OPTIONS)
    await runner.setup()
    assert runner.server is not None
    listener = Listener(partial(serve_protocol, runner.server, _MAX_REQUEST_BYTES))
    app[_LISTENERS].append(listener)
    try:
        yield listener.start(host, port, receive_bytes=_RECEIVE_BYTES)
    finally:
        await listener.stop()
        await runner.cleanup()


async def _report_health(_request: web.Request) -> web.Response:
    liveness = check_liveness()
    return web.Response(status=200 if liveness.is_alive else 503, text=liveness.text)


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
    response.headers["Cache-Control"] = "no-cache" if request.path.startswith("/static/") else "no-store"
    # aiohttp would answer pipelined requests without yielding to the event loop, so a connection serves only one.
    response.force_close()
    response.headers["Connection"] = "close"


def _cookie_name(request: web.Request) -> str:
    # Cookies are not separated by port, and the dashboards of several clusters may be forwarded to one machine.
    try:
        return f"curve-session-{request.url.port}"
    except ValueError:
        raise errors.InvalidArgument("the request has an invalid Host header") from None


def _redirect(location: str) -> web.Response:
    return web.Response(status=303, headers={"Location": location})


def _status_of(error: CurveError) -> int:
    return next((status for kind, status in _STATUSES if isinstance(error, kind)), 503)


async def _read_form(request: web.Request) -> dict[str, str]:
    # A body of tiny chunks takes far longer to parse than to send.
    if "Transfer-Encoding" in request.headers:
        raise errors.InvalidArgument(
            "the submitted form does not state its length", todo="Send it with the header Content-Length"
        )
    try:
        form = await request.post()
    except ValueError, LookupError, web.RequestPayloadError:
        raise errors.InvalidArgument("the request does not contain a valid form") from None
    return {name: value for name, value in form.items() if isinstance(value, str)}


class _Handlers:
    """The request handlers of one dashboard."""

    def __init__(self, backend: Backend, monitor: Monitor, clock: Clock) -> None:
        self._backend = backend
        self._monitor = monitor
        self._clock = clock
        self._sessions = Sessions(backend.access, clock)
        self._templates = load_templates()
        self._tasks = TaskSet()
        self._views = FairQueue(max_requests=MAX_WAITING_REQUESTS)

    async def collect_while_serving(self, _app: web.Application) -> AsyncIterator[None]:
        self._tasks.spawn(self._monitor.run())
        yield
        await self._tasks.cancel_and_wait()

    async def stop(self, _app: web.Application) -> None:
        """End the event streams, for which the server would otherwise wait."""
        self._tasks.cancel()

    # ---- Access

    async def _identify(self, request: web.Request) -> Viewer:
        """Authenticate a request, check its CSRF token if it is a POST, and store the user in `request[_VIEWER]`."""
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            token = self._sessions.find_token(request.cookies.get(_cookie_name(request), ""))
        viewer = request[_VIEWER] = await self._sessions.identify(token, self._monitor.namespaces, request.remote or "")
        # Count the connection for the tenant instead of its address, which all users behind a proxy share.
        for listener in request.app[_LISTENERS]:
            listener.assign(request.transport, f"user {viewer.user.tenant}")
        if request.method == "POST":
            sent = (await _read_form(request)).get("csrf", "")
            if not hmac.compare_digest(sent.encode(), viewer.csrf.encode()):
                raise errors.PermissionDenied("the form has no valid CSRF token", todo="Reload the page, and retry")
        return viewer

    async def _authorize(self, request: web.Request) -> View:
        """Return the data that the sender of a request may see."""
        # Wait for the first collection, because access is checked for the namespaces that it finds.
        await self._monitor.attempted.wait()
        viewer = await self._identify(request)
        await self._monitor.note_viewer()
        # Each iteration of the event loop renders at most one page for a tenant, however many streams it has open.
        await self._views.pause(viewer.user.tenant, 0)
        return create_view(self._monitor, viewer.scope, self._backend.recovery)

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject forms of other sites, including a forced sign-in, and turn errors into responses."""
        try:
            if request.method == "POST" and request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site"):
                raise errors.PermissionDenied("the form was sent by another site")
            # Authenticate even for an unknown address, so that it gets the normal error page or leads to the sign-in.
            if isinstance(request.match_info.http_exception, web.HTTPNotFound):
                await self._identify(request)
                raise errors.NotFound("there is no page at this address")
            return await handler(request)
        except CurveError as error:
            status = _status_of(error)
            if request.path.startswith(("/api/", "/events/")):
                return web.json_response({"code": error.code, "message": str(error)}, status=status)
            # A known user gets the error page. A browser that is not signed in is redirected to the sign-in page, while
            # a failed sign-in or a rejected bearer token gets that page with the error and its status.
            if _VIEWER in request:
                return self._respond(request, "error", status, error=error)
            if status == 401 and request.path != "/login" and "Authorization" not in request.headers:
                return _redirect("/login")
            return self._respond(request, "login", status, error=error)

    async def show_sign_in(self, request: web.Request) -> web.Response:
        return self._respond(request, "login", error=None)

    async def sign_in(self, request: web.Request) -> web.Response:
        token = (await _read_form(request)).get("token", "").strip()
        session_id = await self._sessions.open(token, request.remote or "")
        response = _redirect("/")
        secure = self._backend.secure_cookie
        response.set_cookie(_cookie_name(request), session_id, httponly=True, samesite="Strict", secure=secure)
        return response

    async def sign_out(self, request: web.Request) -> web.Response:
        await self._identify(request)
        self._sessions.close(request.cookies.get(_cookie_name(request), ""))
        return _redirect("/login")

    async def describe_session(self, request: web.Request) -> web.Response:
        return web.json_response(body=msgspec.json.encode(await self._identify(request)))

    # ---- Pages

    def _render(self, request: web.Request, template: str, layout: str, context: Mapping[str, Any]) -> str:
        backend = self._backend
        return self._templates.get_template(f"{template}.html").render(
            context,
            layout=f"{layout}.html",
            pages=PAGES,
            viewer=request.get(_VIEWER),
            query=dict(request.query),
            now=self._clock.wall(),
            cluster_name=backend.name,
            sign_in_command=backend.access.sign_in_command,
            action_kinds=backend.actions.kinds if backend.actions else (),
        )

    def _respond(self, request: web.Request, template: str, status: int = 200, /, **context: Any) -> web.Response:
        text = self._render(request, template, "document", context)
        return web.Response(text=text, status=status, content_type="text/html")

    async def show_page(self, page: Page, request: web.Request) -> web.Response:
        view = await self._authorize(request)
        try:
            return self._respond(request, page.name, page=page, **page.load(view, request.query))
        except errors.Unavailable as error:
            # The page's stream replaces this error as soon as there is data.
            return self._respond(request, "error", _status_of(error), page=page, error=error)

    async def send_json(self, page: Page, request: web.Request) -> web.Response:
        return web.json_response(body=msgspec.json.encode(page.load(await self._authorize(request), request.query)))

    async def stream_page(self, page: Page, request: web.Request) -> web.StreamResponse:
        # Load the page once before the stream begins, while an error can still become an HTTP status. Unavailable is
        # ignored, because a later collection may provide the data.
        with suppress(errors.Unavailable):
            page.load(await self._authorize(request), request.query)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
        await response.prepare(request)
        # The updates run in `_tasks`, so that `stop` can cancel them.
        await self._tasks.spawn(self._send_updates(page, request, response))
        return response

    async def _send_updates(self, page: Page, request: web.Request, response: web.StreamResponse) -> None:
        """Send the page's content after every collection, until the user leaves or loses access."""
        with suppress(ConnectionError, CurveError):
            while True:
                html = self._render_content(page, request, await self._authorize(request))
                await response.write(f"data: {json.dumps(html)}\n\n".encode())
                await self._monitor.wait_for_update()

    def _render_content(self, page: Page, request: web.Request, view: View) -> str:
        try:
            return self._render(request, page.name, "content", {"page": page, **page.load(view, request.query)})
        except CurveError as error:
            return self._render(request, "error", "content", {"error": error})

    async def show_document(self, request: web.Request) -> web.Response:
        await self._identify(request)
        heading, text = await asyncio.to_thread(render_document, request.match_info["page"])
        return self._respond(request, "runbook", heading=heading, text=text)

    async def send_bundle(self, request: web.Request) -> web.Response:
        cluster = (await self._authorize(request)).require_cluster()
        archive = io.BytesIO()
        await asyncio.to_thread(
            bundle.write_bundle, archive, [each for each in (cluster.before, cluster.state) if each]
        )
        headers = {"Content-Disposition": 'attachment; filename="curve-support-bundle.tar.gz"'}
        return web.Response(body=archive.getvalue(), content_type="application/gzip", headers=headers)

    # ---- Actions

    async def act(self, request: web.Request) -> web.Response:
        """Show the form of an action, then its confirmation, and carry it out once it is confirmed.

        A GET request returns the form, or the confirmation if the action has no input fields. Submitting the form
        returns the confirmation, which shows the equivalent command. Only a POST request with `confirmed` runs it.
        """
        view = await self._authorize(request)
        runner = self._backend.actions
        kind = request.match_info["kind"]
        if runner is None or kind not in runner.kinds:
            raise errors.PermissionDenied("this action is not enabled in the dashboard", todo="Use the command line")
        is_post = request.method == "POST"
        values = await _read_form(request) if is_post else dict(request.query)
        form = actions.create_form(ActionKind(kind), values.get("target", ""), view)
        respond = partial(
            self._respond, request, "action", form=form, values=values, command="", warnings=(), error=None
        )
        if form.fields and not is_post:
            return respond()
        user = request[_VIEWER].user
        try:
            action = form.parse(values)
            command = runner.format_command(action, self._monitor.state)
            if not (is_post and values.get("confirmed")):
                return respond(command=command, warnings=await runner.check(user, action, self._monitor.state))
            await runner.run(user, action, self._monitor.state)
        except CurveError as error:
            return respond(_status_of(error), error=error)
        detail = f"Requested by {user.name}: `{command}`"
        self._monitor.activity.append(Entry(self._clock.wall(), "good", form.title, detail, form.namespace))
        return _redirect("/restore" if action.kind == ActionKind.RESTORE_DELETED else "/activity")
