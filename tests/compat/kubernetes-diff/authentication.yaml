# The configuration of authenticators.py. pair.sh fills in the two variables.
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
anonymous:
  enabled: true
  conditions: [{path: /readyz}, {path: /version}]
jwt:
- issuer: {url: "$ISSUER", certificateAuthority: "$CA", audiences: [cluster, other], audienceMatchPolicy: MatchAny}
  claimValidationRules:
  - {claim: tenant, requiredValue: a}
  - {expression: "claims.?mfa.orValue('no') == 'yes'", message: a second factor is required}
  claimMappings:
    username: {expression: "claims.?nick.orValue('sso:' + claims.sub)"}
    groups: {expression: "has(claims.roles) ? dyn(claims.roles.split(',').map(role, role)) : dyn(claims.?groups.orValue(null))"}
    uid: {expression: "claims.?id.orValue('')"}
    extra:
    - {key: example.com/tenant, valueExpression: claims.tenant}
    - {key: example.com/scopes, valueExpression: "claims.?scopes.orValue([])"}
  userValidationRules:
  - {expression: "!user.username.startsWith('system:')", message: the name is reserved}
  - {expression: "user.groups.all(group, !group.startsWith('system:'))"}
- issuer: {url: "https://second.test", discoveryURL: "$ISSUER/second", certificateAuthority: "$CA", audiences: [cluster]}
  claimMappings:
    username: {claim: email, prefix: ""}
    groups: {claim: groups, prefix: "second:"}
    uid: {claim: sub}
