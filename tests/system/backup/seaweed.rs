//! A SeaweedFS server on loopback, whose S3 API requires authentication.

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    process::{Child, Command},
};

use anyhow::Result;
use serde_json::json;
use tripod_storage::disk::create_private_file;
use tripod_test_support::{binary::tool_path, port::Port, process::run, tls::Certificates};

use super::wait_until;

pub(super) const ACCESS_KEY: &str = "TRIPODTESTACCESSKEY";
pub(super) const SECRET_KEY: &str = "tripod-test-secret-key";
const COMPONENTS: [&str; 4] = ["master", "volume", "filer", "s3"];

/// A server with the bucket `backups`.
pub(super) struct Seaweed {
    process: Child,
    dir: tempfile::TempDir,
    pub(super) certificates: Certificates,
    /// The HTTP and gRPC ports of each component.
    ports: Vec<[Port; 2]>,
    pub(super) https_port: Port,
}

impl Seaweed {
    pub(super) fn start() -> Result<Self> {
        let (dir, certificates) = (tempfile::tempdir()?, Certificates::generate()?);
        let keys = json!([{ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY }]);
        let user = json!({ "name": "test", "credentials": keys, "actions": ["Admin"] });
        fs::write(dir.path().join("s3.json"), json!({ "identities": [user] }).to_string())?;
        let mut command = Command::new(tool_path("seaweedfs/bin/weed")?);
        command.current_dir(dir.path()).stderr(File::create(dir.path().join("log"))?).args(
            "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -filer -s3 \
             -s3.config=s3.json -s3.port.iceberg=0 -filer.localSocket=filer.sock \
             -s3.localSocket=s3.sock -master.volumeSizeLimitMB=512 -volume.max=16 \
             -volume.minFreeSpace=0 -master.electionTimeout=200ms -master.heartbeatInterval=50ms"
                .split(' '),
        );
        let (mut ports, https_port) = (Vec::new(), Port::claim()?);
        for component in COMPONENTS {
            let [http, grpc] = [Port::claim()?, Port::claim()?];
            command.arg(format!("-{component}.port={}", http.number));
            command.arg(format!("-{component}.port.grpc={}", grpc.number));
            ports.push([http, grpc]);
        }
        command.arg(format!("-s3.port.https={}", https_port.number));
        command.arg(format!("-s3.cert.file={}", certificates.path_string("member")));
        command.arg(format!("-s3.key.file={}", certificates.path_string("member-key")));
        let server = Self { process: command.spawn()?, dir, certificates, ports, https_port };
        create_private_file(&server.credentials_file())?
            .write_all(credentials(SECRET_KEY).as_bytes())?;
        wait_until("the bucket is created", || server.request("PUT", "", "").map(|_| true))?;
        wait_until("an object is stored", || server.request("PUT", "/probe", "x").map(|_| true))?;
        Ok(server)
    }

    pub(super) fn http_port(&self) -> u16 {
        self.ports[3][0].number
    }

    pub(super) fn credentials_file(&self) -> PathBuf {
        self.dir.path().join("credentials")
    }

    /// Sends a request for `path` in the bucket with curl, an independent S3 client.
    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "-X", method, "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]);
        curl.args(["-u", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
        if !body.is_empty() {
            curl.args(["-d", body]);
        }
        run(curl.arg(format!("http://127.0.0.1:{}/backups{path}", self.http_port())))
    }

    /// Returns the keys of the objects under `city/`.
    pub(super) fn objects(&self) -> Result<Vec<String>> {
        self.keys("?list-type=2")
    }

    /// Returns the keys of the unfinished multipart uploads under `city/`.
    pub(super) fn uploads(&self) -> Result<Vec<String>> {
        self.keys("?uploads=")
    }

    fn keys(&self, query: &str) -> Result<Vec<String>> {
        let xml = self.request("GET", query, "")?;
        let keys = xml.split("<Key>city/").skip(1).filter_map(|rest| rest.split('<').next());
        Ok(keys.filter(|key| !key.is_empty()).map(str::to_owned).collect())
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
        for (component, [_, grpc]) in COMPONENTS.iter().zip(&self.ports) {
            drop(fs::remove_file(format!("/tmp/seaweedfs-{component}-grpc-{}.sock", grpc.number)));
        }
    }
}

/// Returns the content of a credentials file.
pub(super) fn credentials(secret_key: &str) -> String {
    format!("[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {secret_key}\n")
}
