//! Finds the numeric, quantity and list fields in an OpenAPI schema, and builds objects in which
//! one of them has an extreme value and the rest is as valid as possible.

use serde_json::{Value, json};

/// Length of an extreme list.
const LIST_ITEMS: usize = 200;
/// A base64-encoded PEM certificate signing request.
const SIGNING_REQUEST: &str = "\
    LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIR01HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpN\
    Qk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCQXRKRWh3Z0JnOFNNV2Nqb0FIdXVwd2NmbjFScXpBL2h4aWpj\
    UnZsSkltakQralZMNFhDQzc0YkNpYnJ0anpRCkJiLzZvbksvMkxNOTBVWVNSblY3bHN1Z0FEQUtCZ2dxaGtqT1BRUURB\
    Z05JQURCRkFpQUROaGEvNnMrV1hib0MKVE96NGlUZ2hwRUMzYTY0Sm13NTFLbDZFNXpyeW1RSWhBTEJZVmxoWUJrakxp\
    bWtuTVZrajIxS1BZLzFGOGRwTgo5c2dsUnc2Y3VaZlUKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==";

/// Required and valid contents of types, by the last segment of their name. Other types get
/// placeholders in their required fields.
fn example(type_name: &str) -> Option<Value> {
    let selector = json!({ "matchLabels": { "app": "a" } });
    let template = |restart_policy: &str| {
        let spec = json!({ "restartPolicy": restart_policy, "containers": [{ "name": "a", "image": "a" }] });
        json!({ "metadata": { "labels": { "app": "a" } }, "spec": spec })
    };
    let workload = json!({ "selector": selector, "template": template("Always") });
    let job = json!({ "template": template("Never") });
    let claim = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1" } } });
    let backend = json!({ "service": { "name": "a", "port": { "number": 1 } } });
    let request = json!({ "name": "a", "exactly": { "deviceClassName": "a" } });
    Some(match type_name {
        "ConfigMapVolumeSource"
        | "ConfigMapProjection"
        | "SecretProjection"
        | "LocalObjectReference" => {
            json!({ "name": "a" })
        }
        "Container" | "EphemeralContainer" => json!({ "name": "b", "image": "a" }),
        "ControllerRevision" => json!({ "revision": 1, "data": {} }),
        "CronJob" => json!({ "spec": { "schedule": "0 0 1 1 *", "jobTemplate": { "spec": job } } }),
        "DaemonSet" => {
            let mut spec = workload;
            spec["template"]["spec"]["nodeSelector"] =
                json!({ "kubernetes.io/hostname": "simulated-0001" });
            json!({ "spec": spec })
        }
        "Deployment" | "ReplicaSet" | "StatefulSet" => json!({ "spec": workload }),
        "DeviceRequest" => request,
        "Endpoint" => json!({ "addresses": ["192.0.2.1"] }),
        "EndpointAddress" | "HostAlias" | "HostIP" | "PodIP" => json!({ "ip": "192.0.2.1" }),
        "EndpointSlice" => json!({ "addressType": "IPv4", "endpoints": [] }),
        "EndpointSubset" => json!({ "addresses": [{ "ip": "192.0.2.1" }] }),
        "Event" => json!({
            "involvedObject": { "namespace": "a" }, "regarding": { "namespace": "a" },
            "eventTime": "2020-01-01T00:00:00.000000Z", "type": "Normal", "reason": "A", "action": "A",
            "reportingComponent": "a", "reportingController": "a", "reportingInstance": "a",
        }),
        "HorizontalPodAutoscaler" => {
            let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "seed" });
            json!({ "spec": { "maxReplicas": 2, "scaleTargetRef": target } })
        }
        "HPAScalingPolicy" => json!({ "type": "Pods", "value": 1, "periodSeconds": 1 }),
        "Ingress" => json!({ "spec": { "defaultBackend": backend } }),
        "Job" => {
            json!({ "spec": { "completionMode": "Indexed", "completions": 2, "template": template("Never") } })
        }
        "LabelSelectorRequirement" | "NodeSelectorRequirement" => {
            json!({ "key": "a", "operator": "In", "values": ["a"] })
        }
        "LimitRangeItem" => json!({ "type": "Container" }),
        "OwnerReference" => json!({ "apiVersion": "v1", "kind": "Node", "name": "a", "uid": "a" }),
        "PersistentVolumeClaim" => json!({ "spec": claim }),
        "PersistentVolumeClaimSpec" => claim,
        "Pod" => template("Always"),
        "PodAffinityTerm" => json!({ "topologyKey": "a", "labelSelector": selector }),
        "PodDisruptionBudget" => json!({ "spec": { "selector": selector } }),
        "PodTemplate" => json!({ "template": template("Always") }),
        "PolicyRule" => json!({ "apiGroups": [""], "resources": ["pods"], "verbs": ["get"] }),
        "Probe" => json!({ "exec": { "command": ["a"] } }),
        "ReplicationController" => json!({ "spec": { "template": template("Always") } }),
        "ResourceClaim" => json!({ "spec": { "devices": { "requests": [request] } } }),
        "ResourceClaimTemplate" => {
            json!({ "spec": { "spec": { "devices": { "requests": [request] } } } })
        }
        "ResourceFieldSelector" => json!({ "containerName": "a", "resource": "limits.cpu" }),
        "ClusterRoleBinding" | "RoleBinding" => {
            json!({ "roleRef": { "kind": "ClusterRole", "name": "view" } })
        }
        "CSIStorageCapacity" => json!({ "storageClassName": "a" }),
        "SecretVolumeSource" => json!({ "secretName": "a" }),
        "Service" => {
            json!({ "spec": { "selector": { "app": "a" }, "ports": [{ "name": "a", "port": 1 }] } })
        }
        "ServicePort" => json!({ "name": "a", "port": 1 }),
        "Subject" => json!({ "kind": "User", "name": "a" }),
        "Toleration" => json!({ "key": "a", "operator": "Exists", "effect": "NoExecute" }),
        "TopologySpreadConstraint" => json!({
            "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector,
        }),
        _ => return cluster_example(type_name),
    })
}

/// Like [`example`], for the types of cluster-scoped kinds and of reviews.
fn cluster_example(type_name: &str) -> Option<Value> {
    let rule = json!({ "apiGroups": ["a"], "apiVersions": ["a"], "resources": ["a"], "operations": ["CREATE"] });
    let (rules, service) =
        (json!({ "resourceRules": [rule] }), json!({ "namespace": "a", "name": "a" }));
    let webhook = json!({
        "name": "a.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": { "service": service }, "rules": [rule],
    });
    let spec = match type_name {
        "APIService" => {
            json!({ "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1, "service": service })
        }
        "CertificateSigningRequest" => {
            json!({ "signerName": "example.com/a", "usages": ["client auth"], "request": SIGNING_REQUEST })
        }
        "CSINode" => json!({ "drivers": [{ "name": "a", "nodeID": "a" }] }),
        "CustomResourceDefinition" => json!({
            "scope": "Cluster", "names": { "plural": "things", "kind": "Thing" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": { "type": "object" } } }],
        }),
        "FlowSchema" => json!({ "priorityLevelConfiguration": { "name": "a" } }),
        "IngressClass" => json!({ "controller": "example.com/a" }),
        "IPAddress" => json!({ "parentRef": { "resource": "a", "name": "a" } }),
        "MutatingAdmissionPolicy" => json!({
            "matchConstraints": rules, "reinvocationPolicy": "Never",
            "mutations": [{ "patchType": "JSONPatch", "jsonPatch": { "expression": "[]" } }],
        }),
        "MutatingAdmissionPolicyBinding" => json!({ "policyName": "a" }),
        // It has no agent, so it must not get the pods of other tenants.
        "Node" => json!({ "unschedulable": true }),
        "PersistentVolume" => {
            json!({ "accessModes": ["ReadWriteOnce"], "capacity": { "storage": "1" }, "hostPath": { "path": "/a" } })
        }
        "PriorityLevelConfiguration" => {
            json!({ "type": "Limited", "limited": { "limitResponse": { "type": "Reject" } } })
        }
        "ResourceSlice" => json!({
            "driver": "example.com", "nodeName": "a", "pool": { "name": "a", "generation": 1, "resourceSliceCount": 1 },
        }),
        "SelfSubjectAccessReview" => json!({ "resourceAttributes": {} }),
        "SelfSubjectRulesReview" => json!({ "namespace": "a" }),
        "ServiceCIDR" => json!({ "cidrs": ["192.0.2.0/24"] }),
        "SubjectAccessReview" | "LocalSubjectAccessReview" => {
            json!({ "user": "a", "resourceAttributes": {} })
        }
        "TokenReview" => json!({ "token": "a" }),
        "ValidatingAdmissionPolicy" => {
            json!({ "matchConstraints": rules, "validations": [{ "expression": "true" }] })
        }
        "ValidatingAdmissionPolicyBinding" => {
            json!({ "policyName": "a", "validationActions": ["Audit"] })
        }
        "VolumeAttachment" => {
            json!({ "attacher": "a", "nodeName": "a", "source": { "persistentVolumeName": "a" } })
        }
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            return Some(json!({ "webhooks": [webhook] }));
        }
        "NamedRuleWithOperations" | "RuleWithOperations" => return Some(rule),
        "Taint" => return Some(json!({ "key": "a", "effect": "NoExecute" })),
        "VolumeAttributesClass" => {
            return Some(json!({ "driverName": "a", "parameters": { "a": "a" } }));
        }
        _ => return None,
    };
    Some(json!({ "spec": spec }))
}

/// Returns a name that is unique for `serial` if the kind's names have a special form, and makes
/// `object` agree with it.
pub fn required_name(plural: &str, object: &mut Value, serial: usize) -> Option<String> {
    let prefix = match plural {
        "apiservices" => "v1",
        "customresourcedefinitions" => "things",
        "ipaddresses" => return Some(format!("2001:db8::1:{serial:x}")),
        _ => return None,
    };
    object["spec"]["group"] = format!("{prefix}{serial}.example.com").into();
    Some(format!("{prefix}.{prefix}{serial}.example.com"))
}

/// A schema, and the document that its references point into.
#[derive(Clone, Copy)]
pub struct Type<'a> {
    schemas: &'a Value,
    /// The last segment of `full_name`. Both are empty for a type without a name.
    name: &'a str,
    full_name: &'a str,
    schema: &'a Value,
}

/// A field, and objects that each have one of its extreme values.
pub struct Field {
    pub path: String,
    /// The type that declares it and its path from there, which is the same wherever that type occurs.
    pub declaration: String,
    pub objects: Vec<Value>,
}

impl<'a> Type<'a> {
    pub fn named(schemas: &'a Value, name: &'a str) -> Self {
        Self {
            schemas,
            name: name.rsplit('.').next().unwrap_or(name),
            full_name: name,
            schema: &schemas[name],
        }
    }

    fn child(self, schema: &'a Value) -> Self {
        match schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str()) {
            Some(path) => Self::named(self.schemas, path.rsplit('/').next().unwrap_or(path)),
            None => Self { name: "", full_name: "", schema, ..self },
        }
    }

    fn is_int_or_string(self) -> bool {
        self.name == "IntOrString" || self.schema["x-kubernetes-int-or-string"] == true
    }

    /// Returns a small value that is likely to be valid.
    pub fn placeholder(self) -> Value {
        match self.schema["type"].as_str() {
            _ if self.name == "Quantity" => json!("1"),
            _ if self.name == "Time" => json!("2020-01-01T00:00:00Z"),
            _ if self.name == "MicroTime" => json!("2020-01-01T00:00:00.000000Z"),
            _ if self.is_int_or_string() => json!(1),
            Some("integer" | "number") => json!(1),
            Some("boolean") => json!(true),
            Some("string") => json!("a"),
            Some("array") => json!([self.child(&self.schema["items"]).placeholder()]),
            _ => example(self.name).unwrap_or_else(|| {
                let required = self.schema["required"].as_array().into_iter().flatten();
                let field = |name: &'a str| {
                    (name, self.child(&self.schema["properties"][name]).placeholder())
                };
                required.filter_map(Value::as_str).map(field).collect()
            }),
        }
    }

    /// Returns the extreme values of this type itself.
    fn extremes(self) -> Vec<Value> {
        match (self.schema["type"].as_str(), self.schema["format"].as_str()) {
            _ if self.name == "Quantity" => {
                ["9223372036854775807", "1e2000000000", "-8Ei", "0"].map(Value::from).into()
            }
            _ if self.is_int_or_string() => {
                vec![i32::MAX.into(), i32::MIN.into(), 0.into(), "9223372036854775807%".into()]
            }
            (Some("integer"), Some("int32")) => [i32::MAX, i32::MIN, 0].map(Value::from).into(),
            (Some("integer"), _) => {
                [i64::MAX, i32::MAX.into(), i64::MIN, 0].map(Value::from).into()
            }
            (Some("number"), _) => [f64::MAX, f64::MIN, 5e-324].map(Value::from).into(),
            (Some("array"), _) => {
                let item = self.child(&self.schema["items"]).placeholder();
                vec![
                    (0..LIST_ITEMS).map(|number| distinct(item.clone(), number)).collect(),
                    json!([]),
                ]
            }
            _ => Vec::new(),
        }
    }

    /// Returns every field at or below this type, with variations of `base`. A type that contains
    /// itself is expanded once.
    pub fn fields(self, base: &Value, path: &str, parents: &[&str]) -> Vec<Field> {
        self.variations(base, path, parents, Self::extremes)
    }

    /// Like [`Type::fields`], for the lists, maps and strings. Each has one item.
    pub fn growable_fields(self, base: &Value) -> Vec<Field> {
        self.variations(base, "", &[], |it| match &it.schema["additionalProperties"] {
            item if item.is_object() => vec![json!({ "a": it.child(item).placeholder() })],
            _ => {
                Vec::from_iter(Some(it.placeholder()).filter(|it| it.is_array() || it.is_string()))
            }
        })
    }

    fn variations(
        self,
        base: &Value,
        path: &str,
        parents: &[&str],
        values: fn(Self) -> Vec<Value>,
    ) -> Vec<Field> {
        if !self.name.is_empty() && parents.contains(&self.name) {
            return Vec::new();
        }
        let parents = [parents, &[self.name]].concat();
        let objects = values(self);
        let mut fields = Vec::from_iter((!objects.is_empty()).then(|| Field {
            path: path.to_owned(),
            declaration: String::new(),
            objects,
        }));
        let mut descend = |schema, key: Option<&str>| {
            let child = self.child(schema);
            let existing = key.map_or(&base[0], |key| &base[key]);
            let inner = if existing.is_null() { child.placeholder() } else { existing.clone() };
            let below = key.map_or(format!("{path}[]"), |key| format!("{path}.{key}"));
            for mut field in child.variations(&inner, &below, &parents, values) {
                if field.declaration.is_empty() && !self.name.is_empty() {
                    field.declaration = format!("{}{}", self.full_name, &field.path[path.len()..]);
                }
                for object in &mut field.objects {
                    *object = with(base, key, object.take());
                }
                fields.push(field);
            }
        };
        for (name, schema) in self.schema["properties"].as_object().into_iter().flatten() {
            descend(schema, Some(name));
        }
        if self.schema["items"].is_object() {
            descend(&self.schema["items"], None);
        }
        if self.schema["additionalProperties"].is_object() {
            let key = base.as_object().and_then(|map| map.keys().next());
            descend(&self.schema["additionalProperties"], Some(key.map_or("cpu", |key| key)));
        }
        fields
    }
}

/// Returns `parent` with `value` as its field `key`, or as its only item.
fn with(parent: &Value, key: Option<&str>, value: Value) -> Value {
    let Some(key) = key else { return json!([value]) };
    let mut parent = parent.as_object().cloned().unwrap_or_default();
    // A probe has only one handler.
    if ["grpc", "httpGet", "tcpSocket"].contains(&key) {
        parent.remove("exec");
    }
    parent.insert(key.to_owned(), value);
    parent.into()
}

/// Varies the fields by which the items of a list must differ.
pub fn distinct(mut item: Value, number: usize) -> Value {
    if item.is_string() {
        return format!("a{number}").into();
    }
    // The name of a mount refers to a volume.
    if let Some(path) = item.get_mut("mountPath") {
        *path = format!("/a{number}").into();
        return item;
    }
    let is_condition = item.get("status").is_some();
    for (field, value) in item.as_object_mut().into_iter().flatten() {
        match field.as_str() {
            "type" if is_condition => *value = format!("a{number}").into(),
            "name" | "key" | "path" | "topologyKey" | "uid" => *value = format!("a{number}").into(),
            "port" | "containerPort" => *value = (number + 1).into(),
            _ => {}
        }
    }
    item
}
