//! Tests each source of S3 credentials against a mock. Every test sets all endpoints, so that no request leaves this machine.
//!
//! The role of an ECS task is not tested here, because its agent has a fixed address.

use std::fs;

use super::mock::{Bucket, Identity, Mock, Request, Response, s3_error};
use super::{NO_SERVER, Operator};

const LIST: &str = "backup list s3://backups";

const ISSUED_JSON: &str =
    r#"{"AccessKeyId":"ISSUEDKEY","SecretAccessKey":"hunter2","Token":"session","Expiration":"2100-01-01T00:00:00Z"}"#;

const ISSUED_XML: &str = "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
    <AccessKeyId>ISSUEDKEY</AccessKeyId><SecretAccessKey>hunter2</SecretAccessKey><SessionToken>session</SessionToken>\
    <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
    </AssumeRoleWithWebIdentityResponse>";

/// The content of the token file that Kubernetes mounts.
const POD_TOKEN: &str = "pod-token";

/// S3, and the services that issue credentials.
struct Cloud {
    s3: Mock,
    token_service: Mock,
    /// The Pod Identity agent and the instance metadata service.
    agent: Mock,
    identity: Identity,
}

fn assume_role(request: &Request) -> Response {
    let has = |name, value| request.parameter(name).as_deref() == Some(value);
    if has("WebIdentityToken", POD_TOKEN) && has("RoleArn", "backup-role") {
        return (200, ISSUED_XML.into());
    }
    // The response quotes the request, and therefore the token.
    (403, format!("<Error><Code>AccessDenied</Code><Message>{}</Message></Error>", request.target).into())
}

fn issue(request: &Request) -> Response {
    let has_session = request.header("x-aws-ec2-metadata-token") == "metadata-session";
    match request.target.as_str() {
        "/pod" if request.header("authorization") == POD_TOKEN => (200, ISSUED_JSON.into()),
        "/latest/api/token" if request.method == "PUT" => (200, "metadata-session".into()),
        "/latest/meta-data/iam/security-credentials/" if has_session => (200, "backup-role".into()),
        "/latest/meta-data/iam/security-credentials/backup-role" if has_session => (200, ISSUED_JSON.into()),
        _ => s3_error(403, "AccessDenied"),
    }
}

impl Cloud {
    fn start() -> Cloud {
        let identity = Identity::new();
        let token_service = Mock::start(Some(&identity), assume_role);
        Cloud { s3: Bucket::default().serve(None), token_service, agent: Mock::start(None, issue), identity }
    }

    /// Returns an operator who has every endpoint on loopback, and the additional `variables`.
    fn operator(&self, variables: &str) -> Operator {
        let mut operator = Operator::new();
        fs::write(operator.path("ca.pem"), &self.identity.pem).unwrap();
        fs::write(operator.path("token"), POD_TOKEN).unwrap();
        fs::write(operator.path("keys"), "[ops]\naws_access_key_id = FILEKEY\naws_secret_access_key = hunter2\n")
            .unwrap();

        operator.set("AWS_ENDPOINT_URL", &self.s3.url);
        operator.set("AWS_ENDPOINT_URL_STS", &self.token_service.url);
        operator.set("AWS_EC2_METADATA_SERVICE_ENDPOINT", &self.agent.url);
        operator.set("AWS_CA_BUNDLE", "ca.pem");
        operator.set_all(variables);
        operator
    }

    fn pod_identity(&self, token_file: &str) -> String {
        let url = &self.agent.url;
        format!("AWS_CONTAINER_CREDENTIALS_FULL_URI={url}/pod AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={token_file}")
    }

    /// Checks the credentials of the latest request to S3.
    #[track_caller]
    fn assert_signed_with(&self, key: &str, session_token: &str) {
        let request = self.s3.requests().pop().unwrap();
        assert!(request.header("authorization").contains(&format!("Credential={key}/")), "{request:?}");
        assert_eq!(request.header("x-amz-security-token"), session_token);
    }
}

#[test]
fn each_role_provides_credentials() {
    for role in ["web identity", "pod identity", "instance"] {
        let cloud = Cloud::start();
        let (variables, issuer, requests) = match role {
            "web identity" => {
                ("AWS_WEB_IDENTITY_TOKEN_FILE=token AWS_ROLE_ARN=backup-role".to_owned(), &cloud.token_service, 1)
            }
            "pod identity" => (cloud.pod_identity("token"), &cloud.agent, 1),
            _ => ("AWS_EC2_METADATA_DISABLED=false".to_owned(), &cloud.agent, 3),
        };

        cloud.operator(&variables).ok(NO_SERVER, LIST);
        cloud.assert_signed_with("ISSUEDKEY", "session");
        assert_eq!(issuer.requests().len(), requests, "{role}");
    }
}

#[test]
fn keys_take_precedence_over_a_file_and_a_file_over_roles() {
    let cloud = Cloud::start();
    let mut operator = cloud.operator(&cloud.pod_identity("token"));
    operator.set_all("AWS_WEB_IDENTITY_TOKEN_FILE=token AWS_ROLE_ARN=backup-role");

    operator.set_all("AWS_SHARED_CREDENTIALS_FILE=keys AWS_PROFILE=ops");
    operator.ok(NO_SERVER, LIST);
    cloud.assert_signed_with("FILEKEY", "");

    operator.set_all("AWS_ACCESS_KEY_ID=OWNKEY AWS_SECRET_ACCESS_KEY=hunter2 AWS_SESSION_TOKEN=own-session");
    operator.set("AWS_DEFAULT_REGION", "eu-west-1");
    operator.ok(NO_SERVER, LIST);
    cloud.assert_signed_with("OWNKEY", "own-session");

    assert!(cloud.s3.requests()[1].header("authorization").contains("/eu-west-1/s3/"));
    assert!(cloud.agent.requests().is_empty() && cloud.token_service.requests().is_empty());
}

#[test]
fn missing_or_refused_credentials_are_explained_without_a_secret() {
    let cloud = Cloud::start();
    let no_role = format!("AWS_EC2_METADATA_DISABLED=false AWS_EC2_METADATA_SERVICE_ENDPOINT={}/none", cloud.agent.url);

    for (variables, code, expected) in [
        ("AWS_EC2_METADATA_DISABLED=true", 2, "there are no credentials for S3: set AWS_ACCESS_KEY_ID"),
        (&no_role, 2, "there are no credentials for S3 (the instance metadata service: 403"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE=token AWS_ROLE_ARN=other-role", 6, "Security Token Service has refused"),
        (&cloud.pod_identity("missing"), 2, "check its token file"),
    ] {
        let error = cloud.operator(variables).fails(NO_SERVER, LIST, code, expected);
        assert!(!error.contains(POD_TOKEN), "{error}");
    }

    assert_eq!(cloud.agent.requests().len(), 1, "the disabled metadata service must not be contacted");
    assert!(cloud.s3.requests().is_empty());
}
