//! Lists and loads the libraries of Redis functions through `/v1/functions`.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Uri};
use kvd_rest::functions::{Libraries, PATH};

use crate::exchange::Outgoing;
use crate::{Client, Error, answer, request};

impl Client {
    /// Returns the store's function libraries.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 403 if the client may not list functions.
    pub async fn libraries(&self) -> Result<Libraries, Error> {
        let request = request::bodiless(Method::GET, Uri::from_static(PATH));
        self.unscoped(Outgoing { request, is_write: false }, answer::json).await
    }

    /// Replaces all function libraries of the store atomically.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 422 if the server cannot load a library.
    pub async fn set_libraries(&self, libraries: &Libraries) -> Result<(), Error> {
        self.unscoped(outgoing(Method::PUT, libraries), answer::success).await
    }

    /// Adds function libraries atomically, and replaces those with the same names.
    ///
    /// # Errors
    /// Fails like [`Client::set_libraries`].
    pub async fn add_libraries(&self, libraries: &Libraries) -> Result<(), Error> {
        self.unscoped(outgoing(Method::POST, libraries), answer::success).await
    }
}

fn outgoing(method: Method, libraries: &Libraries) -> Outgoing {
    let body = Bytes::from(serde_json::to_vec(libraries).expect("the body has only strings"));
    let mut request = request::bodiless(method, Uri::from_static(PATH)).map(|_| body);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Outgoing { request, is_write: true }
}
