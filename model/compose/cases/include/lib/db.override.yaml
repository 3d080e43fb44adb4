services: {db: {user: db}}
