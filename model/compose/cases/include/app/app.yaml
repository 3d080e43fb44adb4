services: {app: {image: "app:$TAG-$FROM_SHELL", build: ., env_file: .env, volumes: ["./src:/src"]}}
