apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-web
data:
  nginx.conf: |
    daemon off;
    pid /tmp/nginx.pid;
    events {}
    http {
      access_log off;
      {{- range list "client_body" "fastcgi" "proxy" "scgi" "uwsgi" }}
      {{ . }}_temp_path /tmp/{{ . }};
      {{- end }}
      default_type text/plain;
      gzip on;
      gzip_comp_level 9;
      gzip_types text/plain;
      server {
        listen 8080;
        add_header X-Pod $hostname;
        location = / { return 200 {{ printf "%s\n" .Values.web.banner | quote }}; }
        location = /catalog { alias /etc/shop/catalog; }
        location / { return 404; }
      }
    }
  # Compressing this page is the work that makes the web tier scale.
  catalog: |
    {{- range until 2000 }}
    item {{ . }} costs {{ mod (mul . 7919) 1000 }}
    {{- end }}
