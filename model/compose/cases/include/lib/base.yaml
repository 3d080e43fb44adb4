services:
  child: {extends: parent, volumes: ["./conf:/conf"]}
  parent: {image: proxy, build: {dockerfile: Own}, env_file: db.env}
