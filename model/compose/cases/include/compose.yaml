include:
  - app/app.yaml
  - {path: [lib/db.yaml, lib/db.override.yaml], project_directory: app, env_file: lib/db.env}
services:
  proxy:
    extends: {file: lib/base.yaml, service: child}
    depends_on: [app, db]
    volumes: [./own:/own]
