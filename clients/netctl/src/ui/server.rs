//! The web server of `netctl ui`.
//!
//! It serves the page's static files to anyone. `POST /session` exchanges a token for the key, which `GET /overview`
//! requires: see [`Access`].

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{RawQuery, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use model::{ApiError, Code};
use netd_client::Client;
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::ui::{access::Access, assets::ASSETS, feed::Feed};

/// Further connections wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 256;
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Limit for a request's head, also on an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection takes requests for this long, and has as long again for its last answer.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Trusted Types make the browser refuse every assignment of a string as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
const SECURITY_HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

struct Site {
    access: Access,
    feed: Feed,
}

/// Serves the page for the netd of `client`. It keeps serving while that netd is down.
pub(crate) async fn serve(listener: TcpListener, client: Client, access: Access) -> Infallible {
    let site = Arc::new(Site {
        access,
        feed: Feed::default(),
    });
    tokio::select! {
        never = site.feed.run(client) => never,
        never = accept_connections(listener, router(site.clone())) => never,
    }
}

async fn accept_connections(listener: TcpListener, router: Router) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => drop(connections.spawn(netd_support::sync::boxed(serve_connection(stream, router.clone())))),
                // The client has gone, or descriptors are short until another connection ends.
                Err(_) => sleep(ACCEPT_RETRY).await,
            },
        }
    }
}

async fn serve_connection(stream: TcpStream, router: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));

    let mut connection = std::pin::pin!(connection);
    if timeout(CONNECTION_LIFETIME, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(CONNECTION_LIFETIME, connection).await;
    }
}

fn router(site: Arc<Site>) -> Router {
    let mut router = Router::new()
        .route("/session", post(post_session))
        .route("/overview", get(get_overview));
    for &(path, content_type, content) in ASSETS {
        router = router.route(path, get(([(header::CONTENT_TYPE, content_type)], content)));
    }
    router
        .layer(middleware::from_fn_with_state(site.clone(), guard))
        .with_state(site)
}

/// Refuses requests for unknown host names, and adds [`SECURITY_HEADERS`] to every response.
async fn guard(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let mut response = if site.access.serves(header_text(request.headers(), "host")) {
        next.run(request).await
    } else {
        let why = "The page is not served under this name. Use its IP address, or run: netctl ui --host NAME.\n";
        (StatusCode::MISDIRECTED_REQUEST, why).into_response()
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn post_session(State(site): State<Arc<Site>>, headers: HeaderMap) -> Response {
    match site.access.sign_in(bearer_token(&headers)) {
        Ok(Some(key)) => Json(json!({ "key": key })).into_response(),
        Ok(None) => unauthorized(&site.access),
        Err(e) => (StatusCode::INTERNAL_SERVER_ERROR, Json(e)).into_response(),
    }
}

/// Returns a recent overview, or with `?next` waits for a new one.
async fn get_overview(State(site): State<Arc<Site>>, RawQuery(query): RawQuery, headers: HeaderMap) -> Response {
    if !site.access.is_key(bearer_token(&headers)) {
        return unauthorized(&site.access);
    }

    let json = match query.as_deref() {
        Some("next") => site.feed.next().await,
        _ => site.feed.current().await,
    };
    match json {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(e) => (StatusCode::SERVICE_UNAVAILABLE, Json(e)).into_response(),
    }
}

fn unauthorized(access: &Access) -> Response {
    let error = ApiError::new(Code::Forbidden, "this token is not valid", access.advice());
    (
        StatusCode::UNAUTHORIZED,
        [(header::WWW_AUTHENTICATE, "Bearer")],
        Json(error),
    )
        .into_response()
}

fn bearer_token(headers: &HeaderMap) -> &str {
    header_text(headers, "authorization")
        .strip_prefix("Bearer ")
        .unwrap_or_default()
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}
