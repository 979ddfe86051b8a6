use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

use super::*;

const RSA8: &[u8] = include_bytes!("testdata/rsa8.pem");
const RSA1: &[u8] = include_bytes!("testdata/rsa1.pem");
const RSA_PUBLIC: &[u8] = include_bytes!("testdata/rsa.pub");
const P256: &[u8] = include_bytes!("testdata/p256.pem");
const P256_SEC1: &[u8] = include_bytes!("testdata/p256_sec1.pem");
const P256_PUBLIC: &[u8] = include_bytes!("testdata/p256.pub");
const P384_SEC1: &[u8] = include_bytes!("testdata/p384_sec1.pem");
const P384_PUBLIC: &[u8] = include_bytes!("testdata/p384.pub");
const P521: &[u8] = include_bytes!("testdata/p521.pem");
const P521_SEC1: &[u8] = include_bytes!("testdata/p521_sec1.pem");
const P521_PUBLIC: &[u8] = include_bytes!("testdata/p521.pub");
const ED: &[u8] = include_bytes!("testdata/ed.pem");
const ED_PUBLIC: &[u8] = include_bytes!("testdata/ed.pub");

fn options(method: &str) -> JwtOptions {
    JwtOptions {
        pub_key: String::new(),
        priv_key: String::new(),
        trusted_keys: String::new(),
        sign_method: method.to_owned(),
        ttl: Duration::from_secs(60),
    }
}

fn jwt(method: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Jwt, KeyError> {
    Jwt::new(&options(method), private, public)
}

#[test]
fn round_trips_and_detects_tampering_for_every_algorithm() {
    type Case = (&'static str, &'static [u8], Option<&'static [u8]>);
    let cases: [Case; 19] = [
        ("RS256", RSA8, None),
        ("RS256", RSA1, Some(RSA_PUBLIC)),
        ("RS384", RSA8, Some(RSA_PUBLIC)),
        ("RS512", RSA8, None),
        ("PS256", RSA8, None),
        ("PS384", RSA1, None),
        ("PS512", RSA8, Some(RSA_PUBLIC)),
        ("ES256", P256, None),
        ("ES256", P256_SEC1, Some(P256_PUBLIC)),
        ("ES384", P384_SEC1, None),
        ("ES384", P384_SEC1, Some(P384_PUBLIC)),
        ("ES512", P521, None),
        ("ES512", P521, Some(P521_PUBLIC)),
        ("ES512", P521_SEC1, Some(P521_PUBLIC)),
        ("EdDSA", ED, None),
        ("EdDSA", ED, Some(ED_PUBLIC)),
        ("HS256", b"secret", None),
        ("HS384", b"secret", None),
        ("HS512", b"secret", None),
    ];
    for (method, private, public) in cases {
        let jwt = jwt(method, Some(private), public).unwrap();
        let token = jwt.sign("anna", 7, 1000).unwrap();
        let claims = jwt.verify(&token, 1059).unwrap();
        assert_eq!((claims.username.as_str(), claims.revision), ("anna", 7), "{method}");
        assert_eq!(jwt.verify(&token, 1060), None, "{method}: expired");
        for index in 0..token.len() {
            // The last character of a segment may contain unused bits.
            if matches!(token.as_bytes().get(index + 1), Some(b'.') | None) {
                continue;
            }
            let other = if token.as_bytes()[index] == b'A' { 'B' } else { 'A' };
            let mut forged = token.clone();
            forged.replace_range(index..=index, &other.to_string());
            assert_eq!(jwt.verify(&forged, 1000), None, "{method}: byte {index}");
        }
    }
}

/// The token was issued by etcd 3.5.1 with `--auth-token jwt,sign-method=ES512` and this key pair.
#[test]
fn verifies_es512_token_from_etcd() {
    let token = include_str!("testdata/p521.jwt").trim();
    let jwt = jwt("ES512", None, Some(P521_PUBLIC)).unwrap();
    let claims = jwt.verify(token, 0).unwrap();
    assert_eq!(claims.username, "root");
    assert_eq!(jwt.sign("root", 1, 0), Err(TokenError::VerifyOnly));
    let (signed, signature) = token.rsplit_once('.').unwrap();
    let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
    assert_eq!(signature.len(), 132);
    let with_signature =
        |signature: &[u8]| format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
    assert!(jwt.verify(&with_signature(&signature), 0).is_some());
    let swapped = [&signature[66..], &signature[..66]].concat();
    let longer = [&signature[..], &[0]].concat();
    for invalid in [&[][..], &[0; 132], &[0xff; 132], &signature[1..], &longer, &swapped] {
        assert_eq!(jwt.verify(&with_signature(invalid), 0), None);
    }
}

#[test]
fn rejects_algorithm_confusion() {
    let rsa = jwt("RS256", Some(RSA8), None).unwrap();
    // The classic attack: use the public key as an HMAC secret.
    let forged = jwt("HS256", Some(RSA_PUBLIC), None).unwrap().sign("root", 1, 1000).unwrap();
    assert_eq!(rsa.verify(&forged, 1000), None);
    let part = |json: &str| URL_SAFE_NO_PAD.encode(json);
    let claims = part(r#"{"exp":9999999999,"revision":1,"username":"root"}"#);
    let unsigned = format!("{}.{claims}.", part(r#"{"alg":"none","typ":"JWT"}"#));
    assert_eq!(rsa.verify(&unsigned, 1000), None);
    for garbage in ["", ".", "..", "a.b.c", "a.b", &format!("{}.{claims}.x", part("{}"))] {
        assert_eq!(rsa.verify(garbage, 1000), None, "{garbage}");
    }
}

#[test]
fn rejects_missing_or_mistyped_claims() {
    let jwt = jwt("HS256", Some(b"secret"), None).unwrap();
    let sign = |claims: &str| {
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256","typ":"JWT"}"#);
        let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(claims));
        let signature = jwt.signer.as_ref().unwrap().sign(signed.as_bytes()).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    };
    assert!(jwt.verify(&sign(r#"{"exp":2000,"revision":1,"username":"u"}"#), 1000).is_some());
    for invalid in [
        r#"{"revision":1,"username":"u"}"#,
        r#"{"exp":"2000","revision":1,"username":"u"}"#,
        r#"{"exp":2000,"username":"u"}"#,
        r#"{"exp":2000,"revision":-1,"username":"u"}"#,
        r#"{"exp":2000,"revision":1}"#,
        "[]",
        "",
    ] {
        assert_eq!(jwt.verify(&sign(invalid), 1000), None, "{invalid}");
    }
}

#[test]
fn rejects_invalid_keys_at_startup() {
    assert!(matches!(jwt("ES257", Some(P256), None), Err(KeyError::Method(_))));
    assert!(matches!(jwt("none", None, None), Err(KeyError::Method(_))));
    assert!(matches!(jwt("RS256", None, None), Err(KeyError::Missing)));
    assert!(matches!(jwt("HS256", Some(b""), None), Err(KeyError::Missing)));
    assert!(matches!(jwt("RS256", Some(P256), None), Err(KeyError::Unusable)));
    assert!(matches!(jwt("ES384", Some(P256_SEC1), None), Err(KeyError::Unusable)));
    for other in [P256, P256_SEC1, P384_SEC1, ED, RSA8, P521_PUBLIC, b"rubbish"] {
        assert!(matches!(jwt("ES512", Some(other), None), Err(KeyError::Unusable)));
    }
    assert!(matches!(jwt("ES512", Some(P521), Some(P256_PUBLIC)), Err(KeyError::Unusable)));
    assert!(matches!(jwt("ES256", Some(P521), None), Err(KeyError::Unusable)));
    assert!(matches!(jwt("ES512", None, None), Err(KeyError::Missing)));
    assert!(matches!(jwt("RS256", Some(b"rubbish"), None), Err(KeyError::Unusable)));
    assert!(matches!(jwt("RS256", Some(RSA8), Some(P256_PUBLIC)), Err(KeyError::Mismatch)));
    let only_public = jwt("RS256", None, Some(RSA_PUBLIC)).unwrap();
    assert_eq!(only_public.sign("u", 1, 0), Err(TokenError::VerifyOnly));
    let token = jwt("RS256", Some(RSA8), None).unwrap().sign("u", 1, 0).unwrap();
    assert!(only_public.verify(&token, 0).is_some());
}

/// Like etcd, accept fractional seconds and `nbf` from other issuers.
#[test]
fn token_is_valid_from_nbf_to_exp() {
    let jwt = jwt("HS256", Some(b"secret"), None).unwrap();
    let token = |times: &str| {
        let part = |text: String| URL_SAFE_NO_PAD.encode(text);
        let claims = format!("{{\"username\":\"anna\",\"revision\":7{times}}}");
        let signed = format!("{}.{}", part("{\"alg\":\"HS256\"}".into()), part(claims));
        let signature = jwt.signer.as_ref().unwrap().sign(signed.as_bytes()).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    };
    let cases = [
        (",\"exp\":1001", true),
        (",\"exp\":1000.5", true),
        (",\"exp\":999.5", false),
        (",\"exp\":2000,\"nbf\":1000", true),
        (",\"exp\":2000,\"nbf\":1001", false),
        ("", false),
    ];
    for (times, is_valid) in cases {
        assert_eq!(jwt.verify(&token(times), 1000).is_some(), is_valid, "{times:?}");
    }
}

#[tokio::test]
async fn trusted_keys_may_be_public_or_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let next = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    std::fs::write(path("key"), next.serialize_pem()).unwrap();
    std::fs::create_dir(path("trusted")).unwrap();
    let options =
        JwtOptions { priv_key: path("key"), trusted_keys: path("trusted"), ..options("ES256") };
    let token = jwt("ES256", Some(P256), None).unwrap().sign("anna", 7, 1000).unwrap();
    assert_eq!(KeyRing::load(&options).unwrap().verify(&token, || 1000).await, None);
    for key in [P256, P256_PUBLIC] {
        std::fs::write(path("trusted/old"), key).unwrap();
        assert!(KeyRing::load(&options).unwrap().verify(&token, || 1000).await.is_some());
    }
    std::fs::write(path("trusted/old"), "junk").unwrap();
    assert!(matches!(KeyRing::load(&options), Err(KeyError::UnusableTrusted(_))));
}

#[tokio::test]
async fn known_token_skips_the_queue_but_expires_and_ends_with_its_key() {
    use futures::FutureExt as _;

    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let replace_key = || {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
    };
    replace_key();
    std::fs::create_dir(path("trusted")).unwrap();
    std::fs::write(path("trusted/other"), P256).unwrap();
    let options =
        JwtOptions { priv_key: path("key"), trusted_keys: path("trusted"), ..options("ES256") };
    let (ring, ttl_s) = (KeyRing::load(&options).unwrap(), options.ttl.as_secs());
    let is_valid = async |token: &str, now_s| ring.verify(token, || now_s).await.is_some();
    let own = ring.sign("anna", 7, 1000).unwrap();
    let other = jwt("ES256", Some(P256), None).unwrap().sign("anna", 7, 1000).unwrap();
    let signature = other.rsplit_once('.').unwrap().1;
    let forged = ring.sign("root", 7, 1000).unwrap();
    let forged = format!("{}.{signature}", forged.rsplit_once('.').unwrap().0);
    assert!(is_valid(&other, 1000).await && !is_valid(&forged, 1000).await);

    // These hold or await every permit, since nothing polls them again.
    let mut flood: Vec<_> = (0..2000).map(|_| Box::pin(is_valid(&forged, 1000))).collect();
    flood.retain_mut(|check| check.now_or_never().is_none());
    for token in [&own, &other] {
        assert_eq!(is_valid(token, 1000).now_or_never(), Some(true));
        assert_eq!(is_valid(token, 1000 + ttl_s).now_or_never(), Some(false));
    }
    drop(flood);

    std::fs::remove_file(path("trusted/other")).unwrap();
    replace_key();
    ring.reload(0);
    assert!(!is_valid(&other, 1000).await);
    // The replaced key is trusted for one lifetime from time 0.
    assert!(is_valid(&own, ttl_s).await && !is_valid(&own, ttl_s + 1).await);
}
