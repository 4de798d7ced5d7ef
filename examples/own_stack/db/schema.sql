CREATE TABLE users (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    first_name text NOT NULL,
    second_name text NOT NULL,
    password_hash bytea NOT NULL  -- a real application needs a salted, slow hash
);

-- Every seeded user has the password "secret".
INSERT INTO users (first_name, second_name, password_hash)
SELECT first_names[1 + n % 16], second_names[1 + n / 16 % 16], sha256('secret')
FROM generate_series(1, :users) AS n,
    string_to_array('Алексей Борис Вадим Глеб Денис Егор Захар Иван Кирилл Лев Максим Никита Олег Пётр Роман Юрий', ' ') AS first_names,
    string_to_array('Андреев Белов Волков Громов Данилов Ершов Жуков Зайцев Ильин Козлов Лебедев Морозов Новиков Орлов Попов Соколов', ' ') AS second_names;

CREATE INDEX users_names ON users (first_name, second_name);
VACUUM ANALYZE users; -- otherwise autovacuum does this during the first load
